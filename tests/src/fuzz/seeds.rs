//! Valid seed inputs for each fuzz target, used by the fuzzer and by the mutation test.

use std::collections::BTreeMap;

use mesh::{
    identity::{JoinToken, KeyRequest, TokenKind, TokenSecret, TrustDomain},
    model::{RegionId, Timestamp},
};
use prost::Message;
use proto::{admin::v1 as admin, federation::v1 as federation, raft::v1 as raft, registry::v1 as pb};
use registry::authority::IssuingCa;

use super::NOW;

fn build_seed_service() -> pb::Service {
    pb::Service {
        name: "pay".into(),
        namespace: "shop".into(),
        ports: vec![build_seed_port()],
        virtual_ips: vec!["240.0.0.1".into()],
        origins: vec!["eu".into()],
        created_at_ms: 1,
        exported_to: vec!["us".into()],
        ..pb::Service::default()
    }
}

fn build_seed_port() -> pb::Port {
    pb::Port {
        name: "http".into(),
        number: 80,
        protocol: "http".into(),
    }
}

fn build_seed_endpoint() -> pb::Endpoint {
    pb::Endpoint {
        id: "ep-1".into(),
        service: "pay".into(),
        namespace: "shop".into(),
        region: "eu".into(),
        cluster: "eu-1".into(),
        zone: "a".into(),
        address: "10.0.0.1".into(),
        inbound_port: 15006,
        state: pb::EndpointState::Ready.into(),
        weight: 100,
        labels: BTreeMap::from([("version".to_owned(), "v1".to_owned())]),
        spiffe_id: "spiffe://eu/ns/shop/sa/pay".into(),
        ports: vec![80],
        ..pb::Endpoint::default()
    }
}

fn build_seed_gateway() -> pb::Gateway {
    pb::Gateway {
        id: "gw-1".into(),
        region: "eu".into(),
        cluster: "eu-1".into(),
        address: "gw.eu:15443".into(),
        state: pb::EndpointState::Ready.into(),
        spiffe_id: "spiffe://eu/ns/isthmus-system/sa/gateway".into(),
    }
}

fn build_seed_workload() -> pb::Workload {
    pb::Workload {
        id: "pay-1".into(),
        namespace: "shop".into(),
        service_account: "pay".into(),
        cluster: "eu-1".into(),
        zone: "a".into(),
        address: "10.0.0.7".into(),
        inbound_port: 15006,
        services: vec![pb::WorkloadService {
            name: "pay".into(),
            ports: vec![build_seed_port()],
            headless: false,
        }],
        state: pb::EndpointState::Ready.into(),
        ..pb::Workload::default()
    }
}

fn wrap_resource(kind: pb::resource::Kind) -> pb::Resource {
    pb::Resource { kind: Some(kind) }
}

/// An update with a service, an endpoint and a gateway.
pub(super) fn build_seed_update() -> pb::Update {
    use pb::resource::Kind;
    pb::Update {
        region: "eu".into(),
        held: Some(pb::Held {
            incarnation: 7,
            revision: 9,
        }),
        full: true,
        upserts: vec![
            wrap_resource(Kind::Service(build_seed_service())),
            wrap_resource(Kind::Endpoint(build_seed_endpoint())),
            wrap_resource(Kind::Gateway(build_seed_gateway())),
        ],
        removed: vec!["endpoint/pay.shop/ep-2".into()],
        committed_at_ms: 1,
        more: false,
        interest: 0,
    }
}

fn encode_agent_message(kind: pb::agent_message::Kind) -> Vec<u8> {
    pb::AgentMessage { kind: Some(kind) }.encode_to_vec()
}

/// Generates a root certificate, a leaf and a CSR. Keys differ on each call; the fuzzer needs only their structure.
fn generate_der_samples() -> (Vec<u8>, Vec<u8>, Vec<u8>) {
    let (region, domain) = (
        RegionId::parse("eu").expect("valid"),
        TrustDomain::parse("eu").expect("valid"),
    );
    let (authority, root) = IssuingCa::create(&region, &domain, NOW).expect("a root");
    let request = KeyRequest::generate().expect("a key");
    let id = mesh::identity::SpiffeId::parse(registry::fuzz::CALLER).expect("valid");
    let hour = std::time::Duration::from_secs(3600);
    let chain = authority.issue(request.der(), &id, hour, NOW).expect("a leaf");
    let leaf = chain.into_iter().next().expect("a leaf");
    (root.certificate().to_vec(), leaf, request.der().to_vec())
}

fn encode_seed_token(kind: TokenKind) -> Vec<u8> {
    let token = JoinToken {
        kind,
        region: RegionId::parse("eu").expect("valid"),
        trust_domain: TrustDomain::parse("eu").expect("valid"),
        addresses: vec!["r1.eu:15012".to_owned()],
        anchors: vec![vec![1, 2, 3]],
        secret: TokenSecret::from_bytes(&[7; 32]).expect("32 bytes"),
        expires_at: Timestamp(1),
    };
    token.encode().into_bytes()
}

/// A ClientHello with a service's SNI, prefixed with a byte that tells the fuzz target where to split the input.
fn encode_client_hello() -> Vec<u8> {
    let name = b"outbound_.80_._.pay.shop.svc.cluster.local";
    let list16 = |inner: &[u8]| [&u16::try_from(inner.len()).expect("short").to_be_bytes()[..], inner].concat();
    let host = list16(&[&[0][..], &list16(name)].concat());
    let alpn = list16(&list16(b"\x05istio\x02h2"));
    let extensions = list16(&[&[0, 0][..], &list16(&host), &[0, 16], &alpn].concat());
    let mut body = vec![3, 3];
    body.extend([9; 32]);
    body.extend([0, 0, 2, 0x13, 0x01, 1, 0]);
    body.extend(extensions);
    let length = u32::try_from(body.len()).expect("short").to_be_bytes();
    let message = [&[1, length[1], length[2], length[3]][..], &body].concat();
    [&[20, 22, 3, 1][..], &list16(&message)].concat()
}

fn encode_dns_query(name: &str, kind: u16) -> Vec<u8> {
    let mut message = vec![0x12, 0x34, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    for label in name.split('.') {
        message.push(u8::try_from(label.len()).expect("a label"));
        message.extend(label.bytes());
    }
    message.push(0);
    message.extend(kind.to_be_bytes());
    message.extend([0, 1]);
    message
}

fn encode_dns_exchange(request: &[u8]) -> Vec<u8> {
    let mut response = request.to_vec();
    (response[2], response[3], response[7]) = (0x81, 0x80, 1);
    response.extend([0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 5, 0, 4, 192, 0, 2, 1]);
    let length = u16::try_from(request.len()).expect("short").to_be_bytes();
    [&length[..], request, &response].concat()
}

const REGISTRY: &str = "region = 'eu'\ndata_dir = '/d'\n[advertise]\napi = 'r:15012'\nraft = 'r:15013'\nfederation = 'r:15016'\n\
    [lease]\nttl = '10s'\n[limits]\nagents = 5\n[raft]\nheartbeat = '100ms'\n[dns]\nttl = '5s'\n";
const PROXY: &str = "region = 'eu'\ncluster = 'eu-1'\nregistry = ['r:15012']\ndata_dir = '/d'\n[workload]\nid = 'pay-1'\n\
    namespace = 'shop'\naddress = '10.0.0.5'\n[workload.labels]\nv = '1'\n[[service]]\nname = 'pay'\nport = 80\n\
    app = '127.0.0.1:8080'\n[service.health]\nkind = 'http'\npath = '/h'\n[[upstream]]\nservice = 'x.y'\n";
const GATEWAY: &str = "region = 'eu'\ncluster = 'eu-1'\nid = 'g-1'\nadvertise = 'g:15443'\nregistry = ['r:15012']\n\
    data_dir = '/d'\n[limits]\nhello_bytes = 16384\n[timeouts]\nhello = '5s'\n[admin]\nready = '127.0.0.1:1'\n";

/// Returns a target's seed inputs; empty for an unknown target.
#[must_use]
pub fn build_seed_inputs(target: &str) -> Vec<Vec<u8>> {
    use pb::agent_message::Kind;
    let texts = |texts: &[&str]| texts.iter().map(|text| text.as_bytes().to_vec()).collect();
    match target {
        "update" => vec![build_seed_update().encode_to_vec()],
        "records" => vec![
            build_seed_service().encode_to_vec(),
            build_seed_endpoint().encode_to_vec(),
            build_seed_gateway().encode_to_vec(),
            wrap_resource(pb::resource::Kind::Endpoint(build_seed_endpoint())).encode_to_vec(),
        ],
        "agent" => vec![
            encode_agent_message(Kind::Attach(build_seed_workload())),
            encode_agent_message(Kind::Gateway(build_seed_gateway())),
            encode_agent_message(Kind::Heartbeat(pb::Heartbeat::default())),
        ],
        "operator" => vec![
            admin::Export {
                service: "pay.shop".into(),
                to: vec!["us".into()],
                ..admin::Export::default()
            }
            .encode_to_vec(),
        ],
        "peer" => vec![build_peering_request().encode_to_vec()],
        "raft" => vec![
            raft::Payload {
                body: vec![1, 0, 1, 2, 0].into(),
            }
            .encode_to_vec(),
            vec![1, 7, 1, 1, 0, 3, 1, 1, 0, 0, 0],
        ],
        "token" => vec![
            encode_seed_token(TokenKind::Workload),
            encode_seed_token(TokenKind::Peer),
            encode_seed_token(TokenKind::Node),
        ],
        "spiffe_id" => texts(&["spiffe://eu/ns/shop/sa/pay", "spiffe://eu.example/a/b"]),
        "access" => texts(&["/pay/%2F..%2f./x;v=1//y", "/%2e%2E/%%32e"]),
        "jwt" => texts(&[
            "{\"keys\":[{\"kty\":\"EC\",\"crv\":\"P-256\",\"x\":\"f83OJ3D2xF1Bg8vub9tLe1gHMzV76e8Tus9uPHvRVEU\",\
             \"y\":\"x_FEzRu9m36HLN_tue659LNpXW6pCyStikYjKIWI5a0\"}]}\neyJhbGciOiJFUzI1NiJ9.e30.AAAA",
        ]),
        "sni" => texts(&[
            "outbound_.80_._.pay.shop.svc.cluster.local",
            "outbound_.80_.ep-1_.pay.shop.svc.cluster.local",
        ]),
        "proxy_protocol" => texts(&[
            "PROXY TCP4 192.0.2.1 192.0.2.2 50000 443\r\nGET",
            "PROXY TCP6 2001:db8::1 ::ffff:192.0.2.2 1 80\r\nGET",
            "\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x0c\x0a\0\0\x01\x0a\0\0\x02\x40\0\0\x50GET",
        ]),
        "grpc_web" => texts(&[
            "application/grpc-web-text+proto\nYQ==YmM=\r\nZGVm",
            "application/grpc-web\nabcdef",
        ]),
        "trace_context" => texts(&[
            "GET / HTTP/1.1\r\nhost: a\r\ntraceparent: 00-0123456789abcdef0123456789abcdef-0123456789abcdef-01\r\n\r\n",
            "GET / HTTP/1.1\r\nhost: a\r\nb3: 0123456789ABCDEF-0123456789abcdef-d\r\n\r\n",
            "GET / HTTP/1.1\r\nhost: a\r\nx-b3-traceid: 0123456789abcdef\r\nx-b3-spanid: 0123456789abcdef\r\n\r\n",
        ]),
        "egress_connect" => texts(&[
            "CONNECT example.com:443 HTTP/1.1\r\nx-isthmus-originate-tls: h2\r\n\r\n",
            "CONNECT [2001:db8::1]:443 HTTP/1.1\r\nx-isthmus-server-name: example.com\r\n\r\n",
            "HTTP/1.1 200 OK\r\nx-isthmus-error: none\r\n\r\n",
        ]),
        "hello" => vec![encode_client_hello()],
        "dns_request" => vec![
            encode_dns_query("pay.shop.svc.clusterset.local", 1),
            encode_dns_query("_http._tcp.pay.shop.svc.clusterset.local", 33),
            encode_dns_query("pay.shop.svc.eu.region.isthmus", 28),
            encode_dns_query("example.com", 255),
        ],
        "dns_answer" => vec![encode_dns_exchange(&encode_dns_query("example.com", 1))],
        "consul" => texts(&[
            r#"{"Name":"pay","Port":80,"Checks":[{"TTL":"1s"},{"HTTP":"http://[::1]:80/","Interval":"1s"}]}"#,
            r#"not ("a" in Service.Tags or Service.Meta["b"] != `c`)"#,
            "index=1&wait=5s&tag=a%3Db&dc=us&passing",
            "_pay._v1.service.shop.ns.us.dc.consul",
            "v2/apps/PAY/host%3Apay/status",
            r#"{"instance":{"hostName":"a","port":{"$":80},"leaseInfo":{"durationInSecs":"9"},"metadata":{"b":1}}}"#,
        ]),
        "dns_name" => texts(&["pay.shop", "pay.shop.svc.clusterset.local.", "nameserver 192.0.2.1\n"]),
        "bundle" => {
            let (root, ..) = generate_der_samples();
            let (domain, region) = (
                TrustDomain::parse("eu").expect("valid"),
                RegionId::parse("eu").expect("valid"),
            );
            let bundle = mesh::identity::TrustBundle::new(domain, region, 3, vec![root]).expect("a root");
            let map = mesh::identity::TrustBundle::to_json_map([&bundle]);
            vec![bundle.to_json().into_bytes(), map.into_bytes()]
        }
        "certificate" => {
            let (root, leaf, _) = generate_der_samples();
            let chain = [&leaf, &root].map(|der| mesh::identity::encode_pem("CERTIFICATE", der));
            vec![root, leaf, chain.concat().into_bytes()]
        }
        "signing_request" => vec![generate_der_samples().2],
        "config" => texts(&[REGISTRY, PROXY, GATEWAY]),
        "http_target" => texts(&[
            "1\nGET\n/a\npay.shop:80",
            "2\nGET\nhttp://pay.shop/\npay.shop",
            "1\nCONNECT\na:1\na:1",
        ]),
        "http1_request" => texts(&[
            "POST /a?b HTTP/1.1\r\nhost: a\r\ncontent-length: 2\r\n\r\nabGET / HTTP/1.1\r\n\r\n",
            "POST / HTTP/1.1\r\nhost: a\r\ntransfer-encoding: chunked\r\n\r\n2\r\nab\r\n0\r\nx: y\r\n\r\n",
            "GET http://a/ HTTP/1.1\r\nHost: a\r\nConnection: close, x\r\nX: 1\r\nUpgrade: websocket\r\n\r\n",
        ]),
        "http1_response" => texts(&[
            "HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nab",
            "HTTP/1.1 404 Not Found\r\nTransfer-Encoding: chunked\r\n\r\n2;x\r\nab\r\n0\r\n\r\n",
            "HTTP/1.0 500 x\r\nConnection: keep-alive\r\nContent-Length: 0\r\n\r\n",
        ]),
        "opa" => texts(&[r#"{"result":{"allowed":true,"headers":[{"a":["/b%2F?c=d+e&f"]}]}}"#]),
        "rate_limit_call" => texts(&["\0\0\0\0\x0f\x0a\x01d\x12\x08\x0a\x06\x0a\x01k\x12\x01v\x18\x02"]),
        "workload_api" => texts(&[
            "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\x0f\x01\x04\0\0\0\x01@\n:authority\x02/a",
            "\n\x05vault\x12\x05a.b.c",
        ]),
        "frames" => vec![
            b"\x01\0\0\x14\0\0\0\x01\0\x04POST\0\x01a\0\x01/\0\0\0\x01x\0\x01y\x83\0\0\x02\0\0\0\x01ab".to_vec(),
            b"\x02\0\0\x08\0\0\0\x01\0\xc8\0\x01x\0\x01y\x03\0\0\x01\0\0\0\x01a\x84\0\0\x06\0\0\0\x01\0\x01x\0\x01y"
                .to_vec(),
            b"\x07\0\0\0\0\0\0\0\x06\0\0\x04\0\0\0\x01\0\0\x01\0\x85\0\0\x01\0\0\0\x01\x02\x09\0\0\0\0\0\0\0".to_vec(),
        ],
        "migration" => texts(&[
            "{apiVersion: policy.linkerd.io/v1, kind: Server, metadata: {name: a}, spec: {podSelector: {}, port: 80}}",
            "{apiVersion: linkerd.io/v1, kind: ServiceProfile, metadata: {name: a}, spec: {routes: [condition: {method: GET}]}}",
            "{apiVersion: split.smi-spec.io/v1, kind: TrafficSplit, spec: {service: a, backends: [{service: b, weight: 1m}]}}",
            "{apiVersion: v1, kind: Pod, metadata: {name: a}}\n---\n{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, \
             spec: {ingress: [{from: [podSelector: {}], ports: [{port: 80, endPort: 90}]}], egress: [ports: [port: a]]}}",
            "{apiVersion: v1, kind: Pod, metadata: {name: a}}\n---\n{apiVersion: cilium.io/v2, kind: CiliumNetworkPolicy, \
             spec: {endpointSelector: {}, ingress: [toPorts: [{ports: [port: '80'], rules: {http: [path: /a]}}]]}}",
            "{Kind: service-intentions, Name: a, Sources: [{Name: b, Action: allow}]}",
        ]),
        "object" => texts(&[
            r#"{"apiVersion":"networking.istio.io/v1","kind":"VirtualService","metadata":{"name":"pay","namespace":"shop"},"spec":{
                "hosts":["pay"],"http":[{"match":[{"uri":{"prefix":"/a"},"headers":{"x":{"exact":"1"}}}],"timeout":"3s",
                "retries":{"attempts":3,"retryOn":"5xx,reset"},"fault":{"delay":{"fixedDelay":"1s","percentage":{"value":5}}},
                "route":[{"destination":{"host":"pay","subset":"v1"},"weight":90},{"destination":{"host":"new"},"weight":10}]}]}}"#,
            r#"{"apiVersion":"networking.istio.io/v1","kind":"VirtualService","metadata":{"name":"db","namespace":"shop"},"spec":{
                "hosts":["db"],"tls":[{"match":[{"sniHosts":["db"]}],"route":[{"destination":{"host":"db"}}]}],
                "tcp":[{"match":[{"port":5432,"destinationSubnets":["10.0.0.0/8"]}],"route":[{"destination":{"host":"db"}}]}]}}"#,
            r#"{"apiVersion":"networking.istio.io/v1","kind":"DestinationRule","metadata":{"name":"pay"},"spec":{"host":"pay",
                "subsets":[{"name":"v1","labels":{"version":"v1"}}]}}"#,
            r#"{"apiVersion":"gateway.networking.k8s.io/v1","kind":"HTTPRoute","metadata":{"name":"pay","namespace":"shop"},"spec":{
                "parentRefs":[{"group":"","kind":"Service","name":"pay","port":80}],"rules":[{"matches":[{"path":{"value":"/a"}}],
                "filters":[{"type":"URLRewrite","urlRewrite":{"path":{"type":"ReplacePrefixMatch","replacePrefixMatch":"/b"}}}],
                "timeouts":{"request":"1s"},"backendRefs":[{"name":"pay","port":80}]}]}}"#,
            r#"{"apiVersion":"gateway.networking.k8s.io/v1","kind":"GRPCRoute","metadata":{"name":"pay"},"spec":{"rules":[
                {"matches":[{"method":{"type":"RegularExpression","service":"a.*","method":"b"}}],"backendRefs":[]}]}}"#,
            r#"{"apiVersion":"isthmus.dev/v1","kind":"EgressPolicy","spec":{"default":"deny"},"metadata":{"name":"base",
                "namespace":"isthmus-system","annotations":{"isthmus.dev/guardrail":"true","isthmus.dev/guardrail-exceptions":
                "- {name: a, namespace: shop, reason: b, expiresAt: 2030-01-31T18:00:00Z}"}}}"#,
            r#"{"apiVersion":"telemetry.istio.io/v1","kind":"Telemetry","metadata":{"name":"t"},"spec":{"tracing":[
                {"randomSamplingPercentage":1.0,"customTags":{"a":{"literal":{"value":"b"}}}}]}}"#,
        ]),
        "decision" => vec![
            vec![3, 0, 0, 0, 1, 2, 2, 1, 3, 0, 2],
            b"\x04\x01\x01\0\0\x02\x02\0\x03\x01\x01".to_vec(),
        ],
        _ => Vec::new(),
    }
}

fn build_peering_request() -> federation::AcceptRequest {
    let (root, ..) = generate_der_samples();
    federation::AcceptRequest {
        card: Some(federation::PeerCard {
            region: "eu".into(),
            bundle: Some(pb::TrustBundle {
                trust_domain: "eu".into(),
                sequence: 1,
                anchors: vec![root.into()],
                refresh_hint_seconds: 300,
                region: "eu".into(),
            }),
            addresses: vec!["r:15016".into()],
            incarnation: 7,
        }),
        ..federation::AcceptRequest::default()
    }
}
