//! What a cluster needs before the installation: a recent version, the installer's permissions and storage.

use k8s_openapi::{
    api::{
        authorization::v1::{ResourceAttributes, SelfSubjectAccessReview},
        storage::v1::StorageClass,
    },
    apimachinery::pkg::version::Info,
};
use kube::{
    Api, Client, ResourceExt,
    api::{ListParams, PostParams},
};

use super::finding::{CheckResult, CheckSeverity, InstallFinding};
use crate::cluster::with_api_timeout;

/// Native sidecars are stable from this minor version on.
const MINOR_MIN: u32 = 33;
const DEFAULT_CLASS: &str = "storageclass.kubernetes.io/is-default-class";
/// Resources that the installer needs permission to create, which ordinary users often lack.
const REQUIRED_PERMISSIONS: [(&str, &str); 4] = [
    ("", "namespaces"),
    ("apps", "statefulsets"),
    ("rbac.authorization.k8s.io", "clusterroles"),
    ("admissionregistration.k8s.io", "mutatingwebhookconfigurations"),
];

pub(super) fn check_version(info: &Info) -> InstallFinding {
    // Some providers report the minor version with a suffix, such as "33+".
    let minor = info.minor.trim_end_matches('+').parse::<u32>();
    let seen = format!("Kubernetes {}", info.git_version);
    let next = format!("upgrade the cluster to 1.{MINOR_MIN} or later; sidecars need it");
    match minor {
        Ok(MINOR_MIN..) => InstallFinding::ok("version", seen),
        _ => InstallFinding::new(CheckSeverity::Fault, "version", seen, next),
    }
}

pub(super) async fn check_permissions(client: &Client) -> CheckResult {
    let mut missing = Vec::new();
    for (group, resource) in REQUIRED_PERMISSIONS {
        let attributes = ResourceAttributes {
            group: Some(group.to_owned()),
            resource: Some(resource.to_owned()),
            verb: Some("create".to_owned()),
            ..ResourceAttributes::default()
        };
        let mut review = SelfSubjectAccessReview::default();
        review.spec.resource_attributes = Some(attributes);
        let response = with_api_timeout(Api::all(client.clone()).create(&PostParams::default(), &review)).await?;
        if !response.status.is_some_and(|status| status.allowed) {
            missing.push(resource);
        }
    }
    if missing.is_empty() {
        return Ok(vec![InstallFinding::ok("rights", "you have permission to install")]);
    }
    let seen = format!("you lack permission to create {}", missing.join(", "));
    let next = "install as a cluster administrator; kubectl auth whoami shows who you are";
    Ok(vec![InstallFinding::new(CheckSeverity::Fault, "rights", seen, next)])
}

pub(super) async fn check_storage(client: &Client) -> CheckResult {
    let classes = Api::<StorageClass>::all(client.clone());
    let classes = with_api_timeout(classes.list(&ListParams::default())).await?;
    Ok(vec![check_default_storage_class(&classes.items)])
}

fn check_default_storage_class(classes: &[StorageClass]) -> InstallFinding {
    let is_default = |class: &&StorageClass| class.annotations().get(DEFAULT_CLASS).is_some_and(|on| on == "true");
    if let Some(class) = classes.iter().find(is_default) {
        return InstallFinding::ok("storage", format!("StorageClass {} is the default", class.name_any()));
    }
    let next = match classes.first().map(ResourceExt::name_any) {
        Some(class) => format!("add to isthmus install: --set registry.storage.class={class}"),
        None => "install a storage provider; the registry needs a volume".to_owned(),
    };
    InstallFinding::new(CheckSeverity::Fault, "storage", "no StorageClass is the default", next)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::{super::finding::testing::*, *};

    #[test]
    fn versions_without_native_sidecars_are_refused() {
        for (minor, level) in [
            ("32", CheckSeverity::Fault),
            ("33+", CheckSeverity::Ok),
            ("40", CheckSeverity::Ok),
        ] {
            let info = Info {
                minor: minor.to_owned(),
                ..Info::default()
            };
            assert_eq!(check_version(&info).level, level, "{minor}");
        }
    }

    #[test]
    fn without_a_default_the_first_storage_class_is_proposed() {
        let class = |is_default: &str| {
            let annotations = json!({ DEFAULT_CLASS: is_default });
            parse_test_object::<StorageClass>(
                json!({"provisioner": "x", "metadata": {"name": "fast", "annotations": annotations}}),
            )
        };
        assert_finding(
            &check_default_storage_class(&[class("true")]),
            CheckSeverity::Ok,
            "StorageClass fast is the default",
            "",
        );
        let none = "no StorageClass is the default";
        assert_finding(
            &check_default_storage_class(&[class("false")]),
            CheckSeverity::Fault,
            none,
            "registry.storage.class=fast",
        );
        assert_finding(
            &check_default_storage_class(&[]),
            CheckSeverity::Fault,
            none,
            "storage provider",
        );
    }
}
