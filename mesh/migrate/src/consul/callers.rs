//! The principals behind the source of an intention. Consul identifies a caller by its service, and a policy by its
//! service account. Deterministic, no I/O.

use std::collections::BTreeSet;

use super::{
    entries::{ConfigEntries, format_option_key, read_namespace},
    instances::{ServiceInstances, find_namesakes},
    regions::read_regions,
};
use crate::{
    names::{AccountRef, ServiceRef, is_dns_label},
    source::Field,
};

const LOCAL: &str = "cluster.local";

/// Two bounds for a source, because the input may not say where a service runs.
#[derive(Default)]
pub(super) struct Callers {
    /// Those that may be allowed.
    pub(super) certain: Vec<String>,
    /// Those that must be denied.
    pub(super) possible: Vec<String>,
    /// The number of wildcards in the name and namespace. Fewer take precedence.
    pub(super) wildcards: u8,
}

impl Callers {
    /// All workloads of this region.
    pub(super) fn local() -> Self {
        let all = vec![format!("{LOCAL}/*")];
        Self {
            certain: all.clone(),
            possible: all,
            wildcards: 2,
        }
    }

    /// Could be any client, so it matches none when allowing and all when denying.
    pub(super) fn unknown() -> Self {
        Self {
            possible: vec!["*".to_owned()],
            ..Self::default()
        }
    }

    pub(super) fn read(entries: &ConfigEntries<'_>, source: &Field<'_>, own: &str) -> Self {
        Self::try_read(entries, source, own).unwrap_or_else(Self::unknown)
    }

    fn try_read(entries: &ConfigEntries<'_>, source: &Field<'_>, own: &str) -> Option<Self> {
        let (name, written) = (source.get("name").required(), read_namespace(source));
        let is_wildcard = name.text()? == "*";
        let mut domains = read_regions(entries, source).unwrap_or_else(|| vec![LOCAL.to_owned()]);
        if let Some(group) = source.get("samenessGroup").nonzero() {
            let includes_local = entries.follow("samenessgroup", &group)?.get("includeLocal").boolean();
            domains.extend((includes_local == Some(true)).then(|| LOCAL.to_owned()));
        }
        let paths = match is_wildcard {
            true => Self::read_wildcard(&name, written, own)?,
            false => Self::read_service(entries, &name, written, own)?,
        };
        let certain = qualify(&domains, &paths.certain);
        // A partition may be this one.
        if source.get("peer").nonzero().is_none() {
            domains.push(LOCAL.to_owned());
        }
        Some(Self {
            certain,
            possible: qualify(&domains, &paths.possible),
            wildcards: paths.wildcards,
        })
    }

    fn read_wildcard(name: &Field<'_>, written: Option<&str>, own: &str) -> Option<Self> {
        let mut callers = Self::local();
        let namespace = written.unwrap_or(own);
        if namespace == "*" {
            return Some(callers);
        } else if !is_dns_label(namespace) {
            return name.fail("has an invalid namespace");
        }
        (callers.certain, callers.wildcards) = (vec![format!("{LOCAL}/ns/{namespace}/*")], 1);
        match written {
            Some(_) => callers.possible.clone_from(&callers.certain),
            None => name.note(describe_wildcard(own)),
        }
        Some(callers)
    }

    fn read_service(entries: &ConfigEntries<'_>, name: &Field<'_>, written: Option<&str>, own: &str) -> Option<Self> {
        let namespace = Some(written.unwrap_or(own)).filter(|it| *it != name.source.namespace());
        let (key, given) = (
            format_option_key(name.text()?, namespace),
            &entries.input.options.accounts,
        );
        let mut callers = Self::default();
        let mut add = |account: &AccountRef, is_shared: bool| {
            callers.possible.push(account.principal());
            if is_shared || given.iter().any(|(other, it)| it == account && *other != key) {
                let AccountRef {
                    namespace,
                    name: account,
                } = account;
                name.error(format!(
                    "shares the service account {namespace}/{account}, so it is not allowed; give it its own"
                ));
            } else {
                callers.certain.push(account.principal());
            }
        };
        if let Some(account) = given.get(&key) {
            add(account, false);
            return Some(callers);
        }
        let service = entries.resolve(name, written, own)?;
        let instances = ServiceInstances::find(entries, &service);
        let accounts = instances.accounts();
        for account in &accounts {
            add(account, instances.shares_account(account));
        }
        if accounts.is_empty() {
            let account = AccountRef::new(&service.namespace, &service.name)?;
            add(&account, instances.shares_account(&account));
            name.note(format!(
                "must run with the service account {}/{}; otherwise pass --account {key}=NAMESPACE/ACCOUNT",
                account.namespace, account.name
            ));
            if written.is_none() {
                callers.possible = vec![format!("*/sa/{}", account.name)];
            }
        }
        for other in find_namesakes(entries, &service).iter().filter(|_| written.is_none()) {
            name.note(describe_namesake(other));
            let accounts = ServiceInstances::find(entries, other)
                .accounts()
                .into_iter()
                .chain(AccountRef::new(&other.namespace, &other.name));
            callers.possible.extend(accounts.map(|it| it.principal()));
        }
        Some(callers)
    }
}

/// Without a namespace, `*` means one namespace in Consul Enterprise, and all of them otherwise.
pub(super) fn describe_wildcard(own: &str) -> String {
    format!("allows only in the namespace {own}, and denies in all; add namespace: \"*\" to allow in all")
}

pub(super) fn describe_namesake(other: &ServiceRef) -> String {
    format!("also stands for {other} where it denies; add a namespace if that is another service")
}

/// Repeats local principals for each trust domain.
fn qualify(domains: &[String], principals: &[String]) -> Vec<String> {
    let mut qualified = BTreeSet::new();
    for domain in domains {
        qualified.extend(principals.iter().map(|principal| principal.replacen(LOCAL, domain, 1)));
    }
    Vec::from_iter(qualified)
}

/// Whether a caller can match both patterns.
pub(super) fn may_overlap(one: &str, other: &str) -> bool {
    let covers = |pattern: &str, text: &str| match (pattern.strip_prefix('*'), pattern.strip_suffix('*')) {
        (Some(end), _) => text.ends_with(end) || text.ends_with('*'),
        (None, Some(start)) => text.starts_with(start),
        (None, None) => pattern == text,
    };
    covers(one, other) || covers(other, one)
}
