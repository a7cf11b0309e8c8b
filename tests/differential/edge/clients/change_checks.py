"""Requests and streams while the ingress drains or restarts, and while its objects change."""

import contextlib
import http.client
import threading
import time
from concurrent.futures import ThreadPoolExecutor

from differential.checks import expect
from differential.edge.clients.certificate_checks import replace_certificate
from differential.edge.clients.compare import expect_same_as_direct
from differential.edge.clients.deployment import Deployment, build_grant, build_main_route
from differential.edge.clients.streams import OpenStreams
from differential.edge.clients.target import TIMEOUT_SECONDS
from differential.edge.lab import SHOP
from differential.edge.objects import build_gateway_policy
from differential.mesh import run_program, wait_until

GRACE_SECONDS = 2
# How long the ingress may take to notice that a route is gone.
NOTICE_SECONDS = 2


def check_kept_connections(deployment: Deployment) -> None:
    """From the start of a drain, HTTP/1 clients are told to close, so that its end cuts no request."""

    def request(connection: http.client.HTTPConnection) -> tuple[int, bool]:
        connection.request("POST", "/cart", b"item")
        with connection.getresponse() as response:
            response.read()
            return response.status, response.will_close

    ports, context = deployment.ingress, deployment.lab.build_client_context()
    for trigger in ("SIGTERM", "POST /drain"):
        ingress = deployment.start_ingress(delay="10m")
        kept = [http.client.HTTPConnection(SHOP, ports.plain, TIMEOUT_SECONDS) for _ in range(10)]
        kept += [http.client.HTTPSConnection(SHOP, ports.tls, timeout=TIMEOUT_SECONDS, context=context) for _ in kept]
        expect(f"status and `Connection: close` before {trigger}", set(map(request, kept)), {(200, False)})
        if trigger == "SIGTERM":
            ingress.process.terminate()
        else:
            run_program("curl", "--disable", "--fail", "-X", "POST", f"http://127.0.0.1:{ingress.admin}/drain")
        wait_until("/healthz fails", lambda: deployment.fetch_health() == 503)
        for age in ("kept", "new"):
            what = f"status and `Connection: close` on {age} connections after {trigger}"
            expect(what, set(map(request, kept)), {(200, True)})
        deployment.lab.kill(ingress)


def check_drain(deployment: Deployment) -> None:
    ingress = deployment.start_ingress(delay="10m")
    clients = deployment.open_clients(deployment.ingress)
    streams = OpenStreams(deployment.feed, clients)
    ingress.process.terminate()
    wait_until("/healthz fails", lambda: deployment.fetch_health() == 503)
    expect_same_as_direct(deployment, clients)
    streams.expect_completion("during drain.delay")


def check_restart(deployment: Deployment) -> None:
    """Streams finish on the old process. Then the same pages and channels use the new one."""
    old = deployment.start_ingress()
    clients = deployment.open_clients(deployment.ingress)
    streams = OpenStreams(deployment.feed, clients)
    old.process.terminate()
    wait_until("/healthz fails", lambda: deployment.fetch_health() == 503)
    run_program("curl", "--disable", "--fail", f"http://{SHOP}:{deployment.ingress.plain}/")
    streams.expect_completion("after SIGTERM")
    expect("exit code of the ingress", old.process.wait(TIMEOUT_SECONDS), 0)
    deployment.start_ingress()
    expect_same_as_direct(deployment, clients)


def check_hot_restart(deployment: Deployment) -> None:
    ingress = deployment.start_ingress()
    clients = deployment.open_clients(deployment.ingress)
    streams = OpenStreams(deployment.feed, clients)
    run_program(deployment.lab.isthmus, "hot-restart", ingress.pid)
    expect_same_as_direct(deployment, clients)
    streams.expect_completion("after a hot restart")


def check_replacement(deployment: Deployment) -> None:
    """Replaces the certificate, and the route by one with another name and the same backends, again and again."""
    deployment.start_ingress(deadline=f"{GRACE_SECONDS}s")
    clients = deployment.open_clients(deployment.ingress)
    streams, done = OpenStreams(deployment.feed, clients), threading.Event()

    def replace() -> None:
        route, number, until = build_main_route(), 0, None
        while not (done.is_set() and until and time.monotonic() > until):
            number += 1
            previous, route = route, build_main_route(f"main-{number}")
            deployment.apply(route)
            deployment.delete(previous)
            # By then, streams would be cut if they depended on the first route.
            until = until or time.monotonic() + GRACE_SECONDS + NOTICE_SECONDS
            replace_certificate(deployment)

    with ThreadPoolExecutor() as pool, contextlib.ExitStack() as cleanup:
        cleanup.callback(pool.submit(replace).result)
        cleanup.callback(done.set)
        expect_same_as_direct(deployment, clients)
    streams.expect_completion("after the replacements")


def check_removal(deployment: Deployment) -> None:
    """Streams are cut after `drain.deadline` without their route or ReferenceGrant."""
    deployment.start_ingress(deadline=f"{GRACE_SECONDS}s")
    clients = deployment.open_clients(deployment.ingress)

    def measure_until_first_end(streams: OpenStreams, started: float) -> float:
        wait_until("a stream ends", lambda: any(stream.state != "open" for stream in streams.read().values()))
        return time.monotonic() - started

    for item in (build_main_route(), build_grant()):
        streams, started = OpenStreams(deployment.feed, clients), time.monotonic()
        deployment.delete(item)
        seconds = measure_until_first_end(streams, started)
        expect(f"the first end, after {seconds:.1f} s, follows drain.deadline", seconds >= GRACE_SECONDS, True)
        streams.expect_cut(f"without its {item['kind']}")
        deployment.apply(item)
        deployment.wait_for_status(200)


def check_denial(deployment: Deployment) -> None:
    """The policy is the first one, and gives no grace period."""
    deployment.start_ingress(deadline="10m")
    streams = OpenStreams(deployment.feed, deployment.open_clients(deployment.ingress))
    deployment.apply(build_gateway_policy("AuthorizationPolicy", action="DENY", rules=[{}]))
    streams.expect_cut("after a denial")
