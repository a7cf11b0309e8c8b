"""Methods, targets, headers and bodies as real clients and servers write them."""

from random import Random

from differential.no_mesh.script import Header

BODY_METHODS = b"POST POST POST PUT PATCH PROPFIND REPORT QUERY".split()
METHODS = BODY_METHODS + b"GET GET GET GET GET HEAD DELETE OPTIONS TRACE PURGE MKCOL M-SEARCH get".split()

SEGMENTS = (
    b"api v1 users 42 index.html a%20b a%2Fb a%2fb %7Euser ~user caf%C3%A9 @scope a:b a;v=1 a,b a+b a=b (1) $metadata "
    b"it's * ! . .. %2e%2e %00 %25 pkg.Service"
).split() + [b""]
QUERIES = (
    b"a=1 a=1&a=2 q=a+b q=a%20b flag a=&b= u=http://x/y?z=1 a[]=1 a[b][c]=2 a=1;b=2 t=12:30 p=/../x q=%E2%9C%93"
).split() + [b""]
# Not valid in a URI, but browsers, curl or Java's HttpURLConnection send them unescaped, and servers accept them.
UNESCAPED = [*(bytes([byte]) for byte in b'"<>[\\]^`{|}%'), b"%zz", "é".encode(), b"\xe9"]

REQUEST_HEADERS = b"""Accept: */*
Accept: text/html, application/xml;q=0.9
Accept-Encoding: gzip, deflate, br
Authorization: Bearer abc.def.ghi
Cache-Control: no-cache
Content-Type: multipart/form-data; boundary="--a b"
Content-Encoding: gzip
Content-MD5: Q2hlY2sgSW50ZWdyaXR5IQ==
Cookie: a=1; b="2"
DNT: 1
Forwarded: for="[2001:db8::1]:4711";proto=https
If-None-Match: W/"1", "2"
Max-Forwards: 0
Range: bytes=0-99,200-
SOAPAction: "urn:pay#Charge"
traceparent: 00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-00
User-Agent: Mozilla/5.0 (X11; Linux x86_64)
Via: 1.1 cache
X-Forwarded-For: 203.0.113.7, 198.51.100.1
X-Forwarded-Proto: https
X-Request-ID: chosen-by-the-client
x-amz-meta-FileName: a.txt"""
RESPONSE_HEADERS = b"""Accept-Ranges: bytes
Alt-Svc: h3=":443"; ma=60
Cache-Control: private, max-age=0
Content-Encoding: gzip
Content-Type: text/html; charset=UTF-8
Content-Disposition: attachment; filename="a b.txt"
Date: Tue, 15 Nov 1994 08:12:31 GMT
ETag: W/"abc"
Location: http://elsewhere.test/a?b#c
Proxy-Authenticate: Basic
Retry-After: 0
Server: Apache/2.4.62 (Debian)
Set-Cookie: a=1; Expires=Wed, 21 Oct 2037 07:28:00 GMT
Set-Cookie: b=2; HttpOnly
Vary: Accept-Encoding
WWW-Authenticate: Basic realm="a, b"
X-Request-Id: chosen-by-the-server
X-XSS-Protection: 0"""
NAMES = b"X-Trace x-trace X-TRACE X_Under_Score x.dotted X-1 apiKey 0 X!#$%&'*+^`|~".split()
VALUES = [b"", b"0", b"a,b", b"a,  b", b"a\tb", b'"a\\"b"', b"a: b", "Zoë ✓".encode(), b"Zo\xeb", b"x" * 300]
TRAILERS = [
    (b"Digest", b"sha-256=abc="),
    (b"Server-Timing", b"db;dur=53"),
    (b"X-Checksum", b"1"),
    (b"X-Checksum", b"2"),
    (b"x-amz-checksum-crc32", b"AAAAAA=="),
    (b"X-Empty", b""),
]

STATUS_LINES = (
    b"200 OK|200 OK|200 OK|200 OK|200 Ok|200 |201 Created|202 Accepted|204 No Content|205 Reset Content|"
    b"206 Partial Content|207 Multi-Status|299 Custom|301 Moved Permanently|302 Moved Temporarily|304 Not Modified|"
    b"400 Bad Request|401 Unauthorized|404 Not Found|404 N\xe3o encontrado|408 Request Timeout|418 I'm a teapot|"
    b"421 Misdirected Request|422 Unprocessable Entity|429 Too Many Requests|498 Token expired|"
    b"500 Internal Server Error|500 java.lang.Error: a\tb|501 Not Implemented|599 Timeout|999 Request denied"
).split(b"|")
RETRIED_STATUS_LINES = [b"502 Bad Gateway", b"503 Service Unavailable", b"504 Gateway Timeout"]


def generate_target(random: Random) -> bytes:
    path = b"/" + b"/".join(random.choices(SEGMENTS, k=random.randrange(4)))
    return path + b"?" + random.choice(QUERIES) if random.random() < 0.4 else path


def generate_unescaped_target(random: Random) -> bytes:
    return random.choice([b"/a%sb", b"/a?q=%sb"]) % random.choice(UNESCAPED)


def generate_headers(random: Random, common: bytes) -> list[Header]:
    lines = [line.partition(b": ") for line in random.sample(common.splitlines(), random.randrange(5))]
    headers = [(name, value) for name, _, value in lines]
    headers += [(random.choice(NAMES), random.choice(VALUES)) for _ in range(random.choice([0, 0, 1, 2, 4]))]
    random.shuffle(headers)
    return headers


def generate_many_headers(random: Random, count: int) -> list[Header]:
    is_repeated = random.random() < 0.3
    return [(b"X-Item" if is_repeated else b"X-Item-%d" % index, b"%d" % index) for index in range(count)]


def generate_large_headers(random: Random, total_bytes: int) -> list[Header]:
    """Headers whose HTTP/1 lines take about `total_bytes`."""
    count = random.choice([1, 2, 10, 60])
    return [(b"X-Large-%02d" % index, b"v" * (total_bytes // count - 14)) for index in range(count)]


def generate_trailers(random: Random) -> list[Header]:
    return random.sample(TRAILERS, random.randint(1, 3))


def generate_body(random: Random) -> bytes:
    """Mostly small; sometimes one byte around the size of a buffer, a window or the replay limit."""
    if random.random() < 0.85:
        return random.randbytes(random.choice([0, 1, 5, 5, 20, 200, 3000]))
    return random.randbytes(random.choice([4, 8, 16, 32, 64, 256]) * 1024 + random.randint(-1, 1))


def generate_bulk(random: Random) -> bytes:
    return random.randbytes(4099) * random.choice([100, 100, 100, 300, 1200])


def generate_parts(random: Random) -> list[bytes]:
    return [generate_body(random) or b"x" for _ in range(random.randint(1, 4))]
