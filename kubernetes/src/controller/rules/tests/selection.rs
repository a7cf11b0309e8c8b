//! A change converts and selects only what has changed.

use super::*;

#[test]
fn applied_rules_update_the_selection_in_order() {
    let kind = build_installed_kind("networking.istio.io", "VirtualService");
    let build = |name, host| (&kind, Arc::new(parse_test_object(build_virtual_service(name, host))));
    let (mut cache, old) = (ConversionCache::default(), build("old", "host"));
    let before = RegistryObjects::from_iter(cache.convert(&old));
    let applied = [build("pay", "hots"), build("pay", "host")];
    let expected = [&old, &applied[1]].map(|it| cache.convert(it).unwrap());
    assert_eq!(
        update_selection(&before, &applied, None, &mut cache),
        Some(expected.into())
    );
    let kind = build_installed_kind(GATEWAY_API, "HTTPRoute");
    let foreign = [(&kind, Arc::new(build_http_route(&[GATEWAY])))];
    assert_eq!(update_selection(&before, &foreign, None, &mut cache), None);
}

#[test]
fn unchanged_rule_keeps_its_body_and_old_versions_are_released() {
    let kind = build_installed_kind("networking.istio.io", "VirtualService");
    let build_version = |host| (&kind, Arc::new(parse_test_object(build_virtual_service("pay", host))));
    let (mut cache, first) = (ConversionCache::default(), build_version("host"));
    let (key, body) = cache.convert(&first).unwrap();
    assert!(Arc::ptr_eq(&cache.convert(&first).unwrap().1, &body));
    let released = Arc::downgrade(&first.1);
    drop(first);
    cache.prune(Arc::new([(key, Arc::clone(&body))].into()));
    assert!(released.upgrade().is_none());
    assert!(Arc::ptr_eq(&cache.convert(&build_version("host")).unwrap().1, &body));
    assert_ne!(cache.convert(&build_version("hots")).unwrap().1, body);
}
