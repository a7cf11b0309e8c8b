"""Replaces `delegate` rules with the rules that they refer to (pilot/pkg/model/virtualservice.go)."""

import copy
from collections.abc import Sequence

from differential.envoy.istio.selection import is_exported, namespace_of, oldest_first, qualify_host
from differential.envoy.scenario import Json

INHERITED_FIELDS = (
    *("rewrite", "directResponse", "timeout", "retries", "fault", "mirror", "mirrorPercentage", "mirrors"),
    *("corsPolicy", "headers"),
)
STRING_MATCHES = ("uri", "scheme", "method", "authority")
NAMED_MATCHES = ("headers", "withoutHeaders", "queryParams")


def _qualified_rules(item: Json) -> list[Json]:
    rules: list[Json] = copy.deepcopy(item["spec"].get("http", []))
    for rule in rules:
        destinations = [entry["destination"] for entry in rule.get("route", []) + rule.get("mirrors", [])]
        for destination in destinations + ([rule["mirror"]] if "mirror" in rule else []):
            destination["host"] = qualify_host(destination["host"], namespace_of(item))
    return rules


def _narrows(root: Json | None, leaf: Json | None) -> bool:
    """Whether Istio can tell that `leaf` accepts only what `root` accepts. It never can with a regex."""
    if root is None or leaf is None:
        return True
    if root.get("exact"):
        return bool(leaf.get("exact") == root["exact"])
    text = leaf.get("prefix") or leaf.get("exact")
    return bool(root.get("prefix") and text and text.startswith(root["prefix"]))


def _is_compatible(root: Json, leaf: Json) -> bool:
    pairs = [(root.get(name), leaf.get(name)) for name in STRING_MATCHES]
    pairs += [
        (root.get(name, {}).get(key), value) for name in NAMED_MATCHES for key, value in leaf.get(name, {}).items()
    ]
    labels = root.get("sourceLabels", {})
    return (
        all(_narrows(*pair) for pair in pairs)
        and root.get("ignoreUriCase", False) == leaf.get("ignoreUriCase", False)
        and ("port" not in root or leaf.get("port") in (None, root["port"]))
        and root.get("sourceNamespace") in (None, leaf.get("sourceNamespace"))
        and all(labels.get(key, value) == value for key, value in leaf.get("sourceLabels", {}).items())
    )


def _merge_match(root: Json, leaf: Json) -> Json:
    maps = [name for name in (*NAMED_MATCHES, "sourceLabels") if name in root and name in leaf]
    return root | leaf | {name: root[name] | leaf[name] for name in maps}


def _merge_rule(root: Json, leaf: Json) -> Json | None:
    """Returns None if a match of the delegate fits under none of the root's."""
    matches = root.get("match") or leaf.get("match", [])
    if root.get("match") and leaf.get("match"):
        merged = [
            [_merge_match(outer, inner) for outer in root["match"] if _is_compatible(outer, inner)]
            for inner in leaf["match"]
        ]
        if not all(merged):
            return None
        matches = [match for group in merged for match in group]
    inherited = {name: root[name] for name in (*INHERITED_FIELDS, "delegate") if name in root}
    return inherited | leaf | {"match": matches}


def resolve_http_rules(objects: Sequence[Json], item: Json) -> list[Json]:
    """Returns the rules of a VirtualService, with full host names. Merged rules keep their `delegate` field."""
    rules = []
    for rule in _qualified_rules(item):
        if "delegate" not in rule:
            rules.append(rule)
            continue
        wanted = rule["delegate"].get("namespace", namespace_of(item)), rule["delegate"]["name"]
        for other in oldest_first(objects, "VirtualService"):
            is_wanted = (namespace_of(other), other["metadata"]["name"]) == wanted and "hosts" not in other["spec"]
            if is_wanted and is_exported(other, namespace_of(item)):
                rules += filter(None, (_merge_rule(rule, leaf) for leaf in _qualified_rules(other)))
    return rules
