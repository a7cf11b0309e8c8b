"""The clients' commands. Each is a Bash script that gets `$ADDRESS`, `$HOST`, `$PORT` and `$CLIENTS`."""

from dataclasses import dataclass
from typing import Literal

from differential.kubernetes.api import ADMIN_TOKEN
from differential.programs.servers import NGINX_CONFIG

Route = Literal["direct", "http_proxy", "upstream"]
BOTH: tuple[Route, ...] = ("http_proxy", "upstream")
# For clients that do not read `http_proxy`.
UPSTREAM: tuple[Route, ...] = ("upstream",)


@dataclass(frozen=True)
class Case:
    """Without the mesh, the script must succeed and print `expected`, so that two equal failures do not pass."""

    server: str
    port: int
    routes: tuple[Route, ...]
    expected: str
    script: str


# `show` prints a response without its date and the headers that describe the connection. A length can depend on
# the length of the address.
CURL = r"""
show() { curl -sS -i "$@" | grep -aviE '^(date|content-length|connection|keep-alive|transfer-encoding):'; echo; }
"""
CURL_REQUESTS = r"""
head -c 2000000 /dev/zero >upload
show "http://$ADDRESS/a/../b//c?q=[1]|{2}" --path-as-is --globoff -H 'X-Empty;' -H 'x-UPPER: é' -u user:secret
show "http://$ADDRESS/length" -T upload
show "http://$ADDRESS/chunked" -T - <upload
show "http://$ADDRESS/old" --http1.0 -d a=1
show "http://$ADDRESS/upgrade" --http2 -d a=1
show "http://$ADDRESS/status/302" -L
show "http://$ADDRESS/status/500" -X DELETE
show "http://$ADDRESS/" -X OPTIONS
curl -sS "http://$ADDRESS/echo" --data-binary @upload | sha256sum
curl -sS "http://$ADDRESS/[1-3]" -w ' new connections: %{num_connects}\n'
"""
CURL_FILES = r"""
show "$URL/text.txt" -I
show "$URL/text.txt" --compressed | uniq
show "$URL/text.txt" -r 5-20
show "$URL/text.txt" -z 'Jan 1 2100'
show "$URL/directory"
show "$URL/missing"
show "$URL/text.txt" -d "$(seq 1000)"
curl -sS "$URL/large" | sha256sum
"""
NGINX_PROXY = """server {
        listen 127.0.0.1:8070;
        proxy_request_buffering off;
        location /old { proxy_pass http://$ADDRESS; }
        location /new { proxy_pass http://$ADDRESS; proxy_http_version 1.1; }
    }"""
NGINX_CLIENT = f"""
cat >nginx.conf <<END{NGINX_CONFIG % NGINX_PROXY}END
nginx -p "$PWD" -c nginx.conf -e stderr &
trap 'kill $!; wait' EXIT
until (: </dev/tcp/127.0.0.1/8070) 2>/dev/null; do sleep 0.05; done
for path in old new; do
    show "http://127.0.0.1:8070/$path?a=1"
    seq 50000 | show "http://127.0.0.1:8070/$path" -T -
done
"""
# Java reads properties instead of `http_proxy`.
JAVA = r"""
java -XX:TieredStopAtLevel=1 ${http_proxy:+-Dhttp.proxyHost=127.0.0.1 -Dhttp.proxyPort=${http_proxy##*:}} -cp . Client
"""
POSTGRES = r"""
export PGHOST=$HOST PGPORT=$PORT PGUSER=postgres
psql -X -c 'create temp table t (n int)' -c 'copy t from stdin' -c 'select sum(n) from t' < <(seq 200000)
psql -X -c 'copy (select md5(n::text) from generate_series(1, 50000) n) to stdout' | sha256sum
psql -X -c 'select 1/0' -c 'select pg_terminate_backend(pg_backend_pid())' 2>&1 || echo "exit $?"
psql -X -d missing 2>&1 | grep -o 'FATAL.*' || true
echo 'select 1' | pgbench -n -f - -M extended --connect -c 4 -t 10 | grep processed
# A cancellation uses a second connection.
psql -X -c 'select pg_sleep(600)' 2>cancelled &
until psql -XAtc 'select wait_event from pg_stat_activity' | grep PgSleep; do sleep 0.05; done
kill -INT $!
wait $! || grep ERROR cancelled
"""
REDIS = r"""
redis() { redis-cli -h "$HOST" -p "$PORT" "$@"; }
redis flushall
seq 20000 | sed 's/.*/rpush list &\r/' | redis --pipe
redis lrange list 0 -1 | sha256sum
seq 300000 | redis -x set large
redis get large | sha256sum
redis -3 incr list
redis blpop queue 0 >popped &
until redis info clients | grep '^blocked_clients:1'; do sleep 0.05; done
redis rpush queue job
wait $!
cat popped
exec 3< <(exec redis-cli -h "$HOST" -p "$PORT" --csv subscribe news 2>/dev/null)
until read -r line <&3 && [[ $line == *subscribe* ]]; do :; done
redis publish news hello
read -r line <&3 && echo "$line"
redis client kill type pubsub
cat <&3
"""
KUBECTL_TLS = f"""
URL=https://$ADDRESS OPTIONS="--token {ADMIN_TOKEN} --tls-server-name kubernetes"
OPTIONS+=" --certificate-authority ../server-kube/certificates/apiserver.crt"
export https_proxy=${{http_proxy-}}"""
KUBECTL = r"""
kubectl() { command kubectl --kubeconfig /dev/null --cache-dir cache --server "$URL" $OPTIONS "$@"; }
seq 300000 | kubectl exec -i shell -- cat | sha256sum
kubectl exec shell -- sh -c 'echo failed >&2; exit 3' 2>&1 || echo "exit $?"
# Each line is sent only after the response to the one before.
coproc kubectl exec -i shell -- sh -c 'while read -r line; do echo "got $line"; done'
pid=$COPROC_PID input=${COPROC[1]}
for word in one two; do
    echo $word >&"$input"
    read -r line <&"${COPROC[0]}" && echo "$line"
done
exec {input}>&-
wait "$pid"
kubectl create configmap watched --from-literal step=0
exec 3< <(kubectl get configmap watched --watch -o 'jsonpath={.data.step}{"\n"}' --request-timeout 60s)
for step in 1 2 3; do
    read -r line <&3 && echo "watched step $line"
    kubectl patch configmap watched -p "{\"data\": {\"step\": \"$step\"}}"
done
kubectl delete configmap watched
"""


def python(function: str) -> str:
    return f'"$PYTHON" -m differential.programs.clients.python {function}'


def curl_files(scheme: str, options: str = "") -> str:
    return f'URL={scheme}://$ADDRESS; curl() {{ command curl {options} "$@"; }}{CURL}{CURL_FILES}'


CASES = {
    "curl": Case("web", 80, BOTH, "PUT /chunked", CURL + CURL_REQUESTS),
    "curl-nginx": Case("nginx", 80, BOTH, "206 Partial Content", curl_files("http")),
    "curl-nginx-tls": Case(
        "nginx", 443, BOTH, "HTTP/2 206", curl_files("https", '-k --suppress-connect-headers -x "${http_proxy-}"')
    ),
    "node-nginx-http2": Case("nginx", 8082, UPSTREAM, "404", 'node "$CLIENTS/client.mjs" http2'),
    "nginx-client": Case("web", 80, UPSTREAM, "PUT /new", CURL + NGINX_CLIENT),
    "python": Case("web", 80, BOTH, "GET /redirected", python("http_requests")),
    "node": Case("web", 80, UPSTREAM, "PUT /redirected", 'node "$CLIENTS/client.mjs" fetch'),
    "go": Case("web", 80, BOTH, "POST /redirected", "./client"),
    "java": Case("web", 80, BOTH, "POST /old", JAVA),
    "events": Case("web", 80, BOTH, "data: 2", python("events")),
    "websocket": Case("chat", 8090, BOTH, "4001", python("websocket")),
    "grpc-unary": Case("grpc", 9090, BOTH, "test-b-bin", python("grpc_unary")),
    "grpc-streams": Case("grpc", 9090, BOTH, "StatusCode.OK", python("grpc_streams")),
    "grpc-errors": Case("grpc", 9090, BOTH, "RESOURCE_EXHAUSTED", python("grpc_errors")),
    "grpc-deadlines": Case("grpc", 9090, BOTH, "deadline arrived: True", python("grpc_deadlines")),
    "postgres": Case("db", 5432, UPSTREAM, "canceling statement due to user request", POSTGRES),
    "redis": Case("redis", 6379, UPSTREAM, '"news","hello"', REDIS),
    "kubectl": Case("kube", 80, BOTH, "watched step 2", f"URL=http://$ADDRESS OPTIONS={KUBECTL}"),
    "kubectl-tls": Case("kube", 443, BOTH, "watched step 2", KUBECTL_TLS + KUBECTL),
}
# Commands that run once before a case, in its directory.
BUILDS = {
    "go": ("go", "build", "-o", "client", "{clients}/client.go"),
    "java": ("javac", "-d", ".", "{clients}/Client.java"),
}
