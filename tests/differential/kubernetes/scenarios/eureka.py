"""Pods register through Eureka's API, with and without a Service, and a client calls the addresses that it lists."""

import json

from differential.kubernetes.manifests import PYTHON, STRICT, build_pod, build_template
from differential.kubernetes.namespace import MESHED, Call, Namespace

SEND = """import http.client, sys
eureka = http.client.HTTPConnection("127.0.0.1", 8761)
eureka.request(*sys.argv[1:], headers={"Accept": "application/json"})
print(eureka.getresponse().read().decode(), end="")
"""


def register_pods(space: Namespace) -> None:
    def send(pod: str, method: str, route: str, *body: str) -> str:
        return space.execute(pod, *PYTHON, "-c", SEND, method, f"/eureka/apps/{route}", *body)

    def discover(app: str) -> Call:
        space.wait_until(f"{app} is listed", lambda: '"UP"' in send(MESHED, "GET", app))
        [instance] = json.loads(send(MESHED, "GET", app))["application"]["instance"]
        return Call(instance["ipAddr"], instance["port"]["$"])

    # Without a Service, a pod may register the name of its service account.
    services = {"web-a": "web", "web-b": "web", "single": "default"}
    space.create(STRICT)
    space.add_service()
    for pod, app in (services | {MESHED: "client"}).items():
        template = build_template({"app": app})
        template["metadata"]["annotations"] = {"isthmus.dev/eureka": "enabled"}
        space.create(build_pod(pod, template))
    space.expect("a Service", discover("WEB"), {"web-a", "web-b"})
    for pod, app in services.items():
        instance = {"hostName": pod, "ipAddr": space.get_pod(pod).address, "port": 8080}
        if error := send(
            pod, "POST", app, json.dumps({"instance": instance | {"leaseInfo": {"durationInSecs": 3600}}})
        ):
            space.report("registration", error)
    space.expect("no Service", discover("DEFAULT"), {"single"})
    send("web-a", "PUT", "WEB/web-a/status?value=OUT_OF_SERVICE")
    space.expect("an override", discover("WEB"), {"web-b"})
