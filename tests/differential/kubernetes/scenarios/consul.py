"""Pods register through Consul's API, with and without a Service, and a client calls their `.consul` names."""

import json

from differential.kubernetes.manifests import PYTHON, STRICT, build_pod, build_template
from differential.kubernetes.namespace import MESHED, Call, Namespace

REGISTER = """import http.client, sys
agent = http.client.HTTPConnection("127.0.0.1", 8500)
agent.request("PUT", "/v1/agent/service/register", sys.argv[1])
print(agent.getresponse().read().decode(), end="")
"""


def register_pods(space: Namespace) -> None:
    # Without a Service, a pod may register the name of its service account.
    services = {"web-a": "web", "web-b": "web", "single": "default"}
    space.create(STRICT)
    space.add_service()
    for pod, app in (services | {MESHED: "client"}).items():
        template = build_template({"app": app})
        template["metadata"]["annotations"] = {"isthmus.dev/consul": "enabled"}
        space.create(build_pod(pod, template))
    space.expect("a Service", Call("web.service.consul"), {"web-a", "web-b"})
    for pod, service in services.items():
        address = space.get_pod(pod).address
        check = {"HTTP": f"http://{address}:8080/ready", "Interval": "1s"}
        body = json.dumps({"Name": service, "Address": address, "Port": 8080, "Tags": [pod], "Check": check})
        if error := space.execute(pod, *PYTHON, "-c", REGISTER, body):
            space.report("registration", error)
    space.expect("a tag", Call("web-b.web.service.consul"), {"web-b"})
    space.expect("no Service", Call("default.service.consul", 8080), {"single"})
