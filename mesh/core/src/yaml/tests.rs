use serde_json::{Value, json};

use super::*;

fn parse_values(text: &str) -> Vec<Value> {
    let documents = read_documents(text).unwrap_or_else(|error| panic!("{text:?}: {error}"));
    documents.iter().map(YamlDocument::value).collect()
}

/// The expected values are the output of kubectl 1.34.
#[test]
fn scalar_types_match_kubectl() {
    for (text, expected) in [
        (
            "[y, No, on, OFF, yEs, 'yes', ~, Null, nULL]",
            json!([true, false, true, false, "yEs", "yes", null, null, "nULL"]),
        ),
        (
            "[0644, 0o644, 089, -0x1f, 0b101, 1_000, _1, +1, 0x]",
            json!([420, 420, 89, -31, 5, 1000, "_1", 1, "0x"]),
        ),
        (
            "[1.0, 1e3, .5, 1_0.5, 1e400, 1e, '1:30', 2001-01-01, -inf, <<]",
            json!([1, 1000, 0.5, 10.5, "1e400", "1e", "1:30", "2001-01-01", "-inf", "<<"]),
        ),
        (
            "[!!str 1, !!int '1', !!bool yes, !!binary aGk=, !own 1, !own {a: 1}]",
            json!(["1", 1, true, "hi", "1", {"a": 1}]),
        ),
        ("{1: a, on: b, 010: c}", json!({"1": "a", "true": "b", "8": "c"})),
        ("{a: 1, a: 2}", json!({"a": 2})),
        ("[\n  1,\n\t2\n]", json!([1, 2])),
        ("\n- a: {\n  b: 1,\n}", json!([{"a": {"b": 1}}])),
        ("[\n\t1,\n\t{a: [\n\t\t'b'\n\t]}\n]", json!([1, {"a": ["b"]}])),
        (
            "\n  a: [\n\t1,#comment\n\t'\u{e9}'#comment\n  ]#comment",
            json!({"a": [1, "\u{e9}"]}),
        ),
        ("\"a\nb\"", json!("a b")),
        ("\t1\t# comment", json!(1)),
        ("|\r\n  a\r\n  b\r\n", json!("a\nb\n")),
        ("{<<: *a, x: 3}", json!({"x": 3, "z": 1})),
        ("{x: 3, <<: *a}", json!({"x": 1, "z": 1})),
        ("{<<: [*a, *b]}", json!({"w": 2, "x": 1, "z": 1})),
        ("{<<: *a, <<: *b}", json!({"w": 2, "x": 2, "z": 1})),
        ("{'<<': *a}", json!({"<<": {"x": 1, "z": 1}})),
    ] {
        let document = format!("a: &a {{x: 1, z: 1}}\nb: &b {{x: 2, w: 2}}\nv: {text}");
        assert_eq!(parse_values(&document)[0]["v"], expected, "{text}");
    }
}

#[test]
fn all_document_separator_styles_parse_to_the_same_objects() {
    for text in [
        "kind: A\n---\nkind: B\n",
        "%YAML 1.1\n---\r\nkind: A\r\n...\r\n--- # comment\r\n# nothing\r\n---#\r\nkind: B\r\n---",
        "kind: A\r---\rkind: B\r",
        "\u{feff}kind: A\n\u{feff}---\n\u{feff}kind: B",
        "{\"kind\":\"A\"}{\"kind\":\"B\"}",
        "{\n\t\"kind\"\t: \"A\"\n}\n\u{feff}{\"kind\": \"\\u0042\"} # comment\n",
        "{\"kind\": \"A\"}\n---\n{kind: B}",
        "kind: List\nitems:\n- kind: A\n- {kind: List, items: [{kind: B}]}\n---\nkind: List\nitems:\n",
    ] {
        assert_eq!(
            parse_values(text),
            [json!({"kind": "A"}), json!({"kind": "B"})],
            "{text:?}"
        );
    }
    assert_eq!(
        parse_values("apiVersion: a/v1\nkind: AList\nitems: [{spec: 1}]"),
        [json!({"apiVersion": "a/v1", "kind": "A", "spec": 1})]
    );
    assert_eq!(
        parse_values("{\"a\": [1.0, 1.5, -2, true, null, \"\\ud83d\\ude00\"], \"<<\": {}}"),
        [json!({"a": [1, 1.5, -2, true, null, "\u{1f600}"], "<<": {}})]
    );
}

#[test]
fn field_paths_map_to_source_line_numbers() {
    let text = "# comment\n---\nkind: List\nitems:\n- kind: A\n  spec:\n    8080: {mode: STRICT}\n    http:\n    - timeout: 3s\n    \
        http.x: 1\n---\n{\"a\": 1}\n{\n\"b\": [\n1]}";
    let documents = read_documents(text).unwrap();
    for (document, path, line) in [
        (0, "spec.http[0].timeout", 9),
        (0, "spec.8080.mode", 7),
        (0, "spec.http[0].route[0].missing", 9),
        (0, "spec.http.x", 10),
        (0, "spec.hosts", 6),
        (0, "", 5),
        (1, "a", 12),
        (2, "b[0]", 15),
    ] {
        assert_eq!(documents[document].line(path), line, "{path}");
    }
}

#[test]
fn errors_have_a_line_and_a_column() {
    for (text, line, column, part) in [
        ("a: 1\n---\na: 1\nb: 2\na: 3\n", 5, 1, "duplicated key \"a\""),
        ("{\"a\": 1}\n {\"a\": 1, \"a\": 2}", 2, 11, "duplicated key"),
        ("a: 1\n---\nb: *x\n", 3, 4, "anchor"),
        ("a:\n  b:\n\tc: 1\n", 3, 2, "tab"),
        ("a:\u{a0}1\nb: 2", 2, 2, "non-breaking"),
        ("a: &a [*a]", 1, 8, "its own anchor"),
        ("a: 1\nb: .inf\n", 2, 4, "finite"),
        ("a:\n  <<: 1\n", 2, 7, "needs a map"),
        ("a: 1\nb: x\u{1b}[2J", 2, 5, "U+001B"),
        ("a: {{ .Values.a }}", 1, 5, "render it first"),
    ] {
        let error = read_documents(text).unwrap_err();
        assert_eq!((error.line, error.column), (line, column), "{text:?}: {error}");
        assert!(error.text.contains(part), "{text:?}: {error}");
    }
}

#[test]
fn a_repeated_key_is_reported_but_an_overridden_merge_is_not() {
    let check = |text| {
        read_documents(text).unwrap()[0]
            .check_unique_keys()
            .map_err(|error| error.line)
    };
    assert_eq!(check("a:\n- b:\n    1: x\n    '1': y\n"), Err(4));
    assert_eq!(check("a:\n  <<: {b: 1, b: 2}\n"), Err(2));
    assert_eq!(check("a: &a {b: 1}\nc: {<<: *a, b: 2}\n"), Ok(()));
}

#[test]
fn input_over_a_limit_is_rejected_with_its_name() {
    let doubling = |item: &str| -> String {
        let level = |at: usize| format!("a{}: &a{} {}\n", at + 1, at + 1, item.replace('*', &format!("*a{at}")));
        "a0: &a0 {}\n".to_owned() + &(0..120).map(level).collect::<String>()
    };
    let thousand = format!("a: &a [{}]\n", "1,".repeat(1_000));
    for (text, limit) in [
        (
            format!("a: &a {}\nb: [{}]", "x".repeat(100_000), "*a,".repeat(20_000)),
            "alias-expansion",
        ),
        (doubling("[*, *]"), "alias-expansion"),
        (doubling("[*]"), "nesting-depth"),
        ("- ".repeat(100_000), "nesting-depth"),
        ("[".repeat(100_000), "nesting-depth"),
        ("{\"a\":".repeat(10_000) + "1" + &"}".repeat(10_000), "nesting-depth"),
        (format!("{thousand}b: [{}]", "*a,".repeat(300)), "object-nodes"),
        ("---\n".repeat(100_001), "input-documents"),
        (format!("[{}]", "&a 1,".repeat(50_001)), "anchors"),
    ] {
        let error = read_documents(&text).unwrap_err();
        assert!(error.text.contains(&format!("`{limit}`")), "{limit}: {error}");
    }
    let deepest = "[".repeat(100) + &"]".repeat(100);
    serde_json::from_str::<Value>(&parse_values(&deepest)[0].to_string())
        .expect("the registry can parse what is accepted");
}

#[test]
fn limits_apply_to_all_files_of_a_command_together() {
    let text = format!("a: &a {}\nb: [{}]", "x".repeat(10_000), "*a,".repeat(1_000));
    let mut reader = YamlReader::default();
    reader.parse_objects(&text).unwrap();
    assert!(
        reader
            .parse_objects(&text)
            .unwrap_err()
            .text
            .contains("`alias-expansion`")
    );
}

#[test]
fn local_tags_appear_only_in_the_tagged_value() {
    let document = &read_documents("!Key a: !If [&b !Ref 1, *b, !Map {c: !!str 2}]").unwrap()[0];
    assert_eq!(document.value(), json!({"a": ["1", "1", {"c": "2"}]}));
    let expected = json!({"a": {"!If": [{"!Ref": "1"}, {"!Ref": "1"}, {"!Map": {"c": "2"}}]}});
    assert_eq!(document.tagged_value(), expected);
}
