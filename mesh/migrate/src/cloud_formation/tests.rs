use crate::{
    MigrateOptions,
    testing::{Converted, convert_with},
};

const TEMPLATES: &str = "
Resources: {}
Parameters: {Name: {Default: pay}}
Outputs:
  Host: {Export: {Name: !Sub '${Stage}:host'}, Value: !Ref Name}
  First: {Export: {Name: twice}, Value: a}
  Second: {Export: {Name: twice}, Value: b}
---
Parameters:
  Name: {Default: cart}
  Tier: {Default: test}
  Names: {Type: CommaDelimitedList, Default: 'cart, pay'}
  Stored: {Type: 'AWS::SSM::Parameter::Value<String>', Default: pay}
Mappings: {Hosts: {live: {name: pay}}}
Conditions:
  Live: !Equals [!Ref Tier, live]
  Test: !And [!Not [!Condition Live], !Or [{Condition: Live}]]
  Unknown: !Equals [!Ref Stage, live]
Resources:
  Record: {Type: 'AWS::Route53::RecordSet', Properties: {Name: pay}}
  Open: {Type: 'AWS::AppMesh::Mesh', Condition: Test, Properties: {Spec: {EgressFilter: {Type: ALLOW_ALL}}}}
  Node:
    Type: AWS::AppMesh::VirtualNode
    Condition: Live
    Properties:
      MeshName: !ImportValue unused
      Spec:
        Listeners:
        - {PortMapping: {Port: 80, Protocol: tcp}, ConnectionPool: {TCP: {MaxConnections: 1}}}
        - !Ref AWS::NoValue
        ServiceDiscovery: {DNS: {Hostname: HOST}}
";

fn convert_host(host: &str) -> Converted {
    let parameters = [("Tier", "live"), ("given", "pay")].map(|(name, value)| (name.to_owned(), value.to_owned()));
    let options = MigrateOptions {
        parameters: parameters.into(),
        ..MigrateOptions::default()
    };
    convert_with(&TEMPLATES.replace("HOST", host), &options)
}

#[test]
fn functions_are_evaluated_in_both_forms() {
    for host in [
        "!ImportValue {'Fn::Sub': '${Stage}:host'}",
        "{'Fn::ImportValue': !Join [':', [!Ref Stage, host]]}",
        "!ImportValue given",
        "!If [Test, !ImportValue gone, pay]",
        "!FindInMap [Hosts, !Ref Tier, name]",
        "!Select [1, !Ref Names]",
        "!Select [0, !Split ['/', pay/cart]]",
        "!Sub ['p${rest}', {rest: ay}]",
        "!Ref Record",
    ] {
        let converted = convert_host(host);
        converted.assert_no_errors();
        assert_eq!(
            converted.spec("DestinationRule", "pay")["host"],
            "pay.default.svc.cluster.local"
        );
        assert_eq!(converted.spec("EgressPolicy", "app-mesh")["default"], "deny");
    }
}

#[test]
fn function_without_a_value_is_never_taken_for_its_argument() {
    for (host, reason) in [
        ("!ImportValue pay", "imports pay, which no template"),
        ("!ImportValue twice", "imports twice, which several"),
        ("!Base64 pay", "Fn::Base64 cannot be evaluated"),
        ("!If [Unknown, pay, cart]", "depends on Stage"),
        ("!Split [',', !Ref Stored]", "depends on Stored"),
        ("'{{resolve:ssm:pay}}'", "is a dynamic reference"),
        ("!GetAtt Node.Spec", "leads into a loop"),
    ] {
        let converted = convert_host(host);
        converted.assert_finding(&format!("DNS.Hostname: {reason}"));
        assert!(converted.migration.objects.is_empty());
    }
}

#[test]
fn literal_is_never_taken_for_a_parameter() {
    convert_host("Name").assert_finding("Name becomes the service name.default");
}

#[test]
fn expansion_is_limited() {
    let repeat = |inner: String, _| format!("!Sub ['{}', {{a: {inner}}}]", "${a}".repeat(100));
    convert_host(&(0..5).fold("pay".to_owned(), repeat)).assert_finding("expand to over 64 MiB");
}
