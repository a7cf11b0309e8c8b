//! Policy tests: evaluates calls against policy files and compares the expected verdicts. Needs no registry or network.

use std::{
    collections::BTreeSet,
    net::{IpAddr, SocketAddr},
    path::{Path, PathBuf},
};

use http::{HeaderMap, HeaderName, HeaderValue};
use mesh::{
    codes::CallVerdict,
    identity::{SpiffeId, TrustDomain},
    input::one_line,
    model::{ConfigObject, Namespace, ObjectId, Timestamp},
    rules::{
        self, FieldFinding, FindingCollector, FindingSeverity, SpecField,
        access::{self, Authorizer, JwtClaims, PolicyWorkload},
    },
    traffic::TrafficCaller,
    yaml,
};
use serde::Serialize;
use serde_json::Value;

use crate::{
    cmd::{
        CommandContext,
        objects::files::{self, ObjectFromFile},
    },
    failure::{CliError, CliExitCode, CliResult, OrFail},
    render::{TextTable, join_items},
};

/// The tests' region and trust domain, which policies call `cluster.local`.
const REGION: &str = "local";

const TESTS_EXAMPLE: &str = "write for example tests: [{caller: shop/web, request: GET /, expect: allow}]";

/// The expected and actual verdict for one call.
#[derive(Debug, Serialize)]
struct PolicyTestResult {
    file: String,
    call: String,
    expected: String,
    verdict: String,
    because: String,
    passed: bool,
}

pub(super) fn run_policy_tests(context: &CommandContext, files: &[PathBuf]) -> CliResult {
    let mut results = Vec::new();
    for file in files {
        results.extend(run_test_file(file)?);
    }
    let failed = results.iter().filter(|result| !result.passed).count();
    context.print_output(&results, |results| {
        let mut table = TextTable::new(" | CALL | EXPECTED | VERDICT | REASON");
        for result in results {
            let word = if result.passed { "ok" } else { "FAILED" };
            table.add_row(&[&word, &result.call, &result.expected, &result.verdict, &result.because]);
        }
        table.render_or("no tests")
    })?;
    if failed == 0 {
        return Ok(());
    }
    let text = format!("{failed} of {} calls did not get the expected verdict", results.len());
    Err(CliError::failed(text))
}

fn run_test_file(file: &Path) -> CliResult<Vec<PolicyTestResult>> {
    let shown = one_line(&file.to_string_lossy());
    let unreadable = |error| CliError::usage(files::format_yaml_error(&shown, &error));
    let mut results = Vec::new();
    for document in yaml::read_documents(&files::read_input_text(file)?).map_err(unreadable)? {
        document.check_unique_keys().map_err(unreadable)?;
        let (notes, value) = (FindingCollector::strict(), document.value());
        results.extend(run_test_document(file, &notes.root(&value))?);
        let errors = notes.finish(&value);
        if !errors.is_empty() {
            let messages = |FieldFinding { path, text, .. }: &FieldFinding| {
                one_line(&format!("{shown}:{}: {path} {text}", document.line(path)))
            };
            return Err(CliError::usage(join_items(errors.iter().map(messages), "\n")));
        }
    }
    if results.is_empty() {
        return Err(CliError::usage(format!("no tests in {shown}; {TESTS_EXAMPLE}")));
    }
    Ok(results)
}

fn run_test_document(file: &Path, document: &SpecField<'_>) -> CliResult<Vec<PolicyTestResult>> {
    let dir = file.parent().unwrap_or(Path::new(""));
    let policies = document.get("policies").items();
    let names = policies.iter().filter_map(SpecField::text);
    let paths: Vec<_> = names.map(|name| dir.join(name)).collect();
    let objects = match paths.as_slice() {
        [] => Vec::new(),
        paths => read_objects(paths)?,
    };
    let view = super::build_catalog_view(REGION, objects.into_iter())?;
    let workload = read_workload(&document.get("workload"));
    let authorizer = Authorizer::compile(&view, &workload);
    let port = document.get("workload").get("port").integer().unwrap_or(8080);
    let address = SocketAddr::from(([127, 0, 0, 1], port));
    let run = |test: &SpecField<'_>| {
        let mut result = run_policy_test(file, test, &authorizer, address);
        result.because = view.explain_with_guardrails(result.because, &workload.namespace);
        result
    };
    let tests = document.get("tests");
    if !tests.is_some() || tests.is_empty() {
        tests.reject(format!("has no entries; {TESTS_EXAMPLE}"));
    }
    Ok(tests.items().iter().map(run).collect())
}

/// Reads objects from files and directories, skipping foreign kinds. Earlier files count as older.
fn read_objects(paths: &[PathBuf]) -> CliResult<Vec<ConfigObject>> {
    let (mut objects, mut ids) = (Vec::new(), BTreeSet::new());
    for source in files::read_source_objects(paths, None)?
        .iter()
        .filter(|source| !source.is_skipped())
    {
        let object = parse_object(source, objects.len())?;
        if !ids.insert(object.id.clone()) {
            let text = "duplicates the name of an earlier object";
            return Err(build_object_error(source, "metadata.name", text));
        }
        objects.push(object);
    }
    Ok(objects)
}

fn build_object_error(source: &ObjectFromFile, path: &str, text: &str) -> CliError {
    let (file, line) = source.field_location(path);
    CliError::usage(one_line(&format!("{file}:{line}: {path} {text}"))).with_hint("isthmus lint")
}

/// Parses an object, rejecting the same input as `isthmus lint`.
fn parse_object(source: &ObjectFromFile, at: usize) -> CliResult<ConfigObject> {
    let (read, findings) = rules::parse_object(&source.parse_body());
    let Some((metadata, _)) = read else {
        let refused = findings.iter().find(|one| one.verdict == FindingSeverity::Refused);
        let (path, text) = refused.map_or(("", "is not valid"), |finding| (&finding.path, &finding.text));
        return Err(build_object_error(source, path, text));
    };
    let region = REGION.parse().or_fail()?;
    let id = ObjectId::new(&metadata.kind, metadata.namespace, &metadata.name, region);
    Ok(ConfigObject {
        id: id.map_err(|error| CliError::new(CliExitCode::Usage, error))?,
        body: source.body.as_str().into(),
        created_at: Timestamp(i64::try_from(at).unwrap_or(i64::MAX)),
        generation: 1,
    })
}

fn read_workload(workload: &SpecField<'_>) -> PolicyWorkload {
    let namespace = workload.get("namespace").present().and_then(|field| field.parse());
    let namespace = namespace.or_else(|| Namespace::parse("default").ok());
    PolicyWorkload {
        namespace: namespace.expect("`default` is a valid namespace"),
        labels: workload.get("labels").labels(),
        mesh: TrustDomain::parse(REGION).into_iter().collect(),
    }
}

fn run_policy_test(file: &Path, test: &SpecField<'_>, authorizer: &Authorizer, to: SocketAddr) -> PolicyTestResult {
    let own = TrustDomain::parse(REGION).expect("REGION is a valid trust domain");
    let caller = test.get("caller").parse::<TrafficCaller>();
    let caller = caller.and_then(|caller| caller.id(&own));
    let request = test.get("request");
    let request_line = request.text();
    let method_and_target = request_line.and_then(|line| line.split_once(' '));
    let (method, target) = method_and_target.unwrap_or(("TCP", ""));
    if request_line.is_some_and(|line| !line.contains(" /")) {
        request.reject("is not of the form GET /path; omit it for an opaque TCP connection");
    }
    let mut headers = HeaderMap::new();
    for (name, value) in test.get("headers").entries() {
        let parsed = value.text().map(str::as_bytes).map(HeaderValue::from_bytes);
        match (name.parse::<HeaderName>(), parsed) {
            (Ok(name), Some(Ok(value))) => drop(headers.append(name, value)),
            _ => value.reject("is not a header"),
        }
    }
    let claims = test.get("claims").raw().and_then(Value::as_object).cloned();
    let token = claims.map(JwtClaims::new);
    let host = headers.get("host").and_then(|host| host.to_str().ok());
    let path = access::NormalizedPath::new(target.split('?').next().unwrap_or_default());
    let call = access::AccessRequest {
        caller: caller.as_ref(),
        from: test.get("from").parse::<IpAddr>(),
        to: Some(to),
        server_name: None,
        request: request_line.map(|_| access::HttpAttributes {
            method,
            host: host.unwrap_or_default(),
            path: &path,
            headers: &headers,
            token: token.as_ref(),
        }),
        ..access::AccessRequest::default()
    };
    let expect = test.get("expect");
    let expected = expect.text().unwrap_or_default();
    if !["allow", "deny", "ask"].contains(&expected) {
        expect.reject("must be allow, deny or ask (an external provider decides)");
    }
    let decision = authorizer.predict(&call);
    let verdict = match CallVerdict::from_code(decision.code()) {
        CallVerdict::Allowed => "allow",
        CallVerdict::Refused => "deny",
        _ => "ask",
    };
    let because = decision.to_string();
    let by = test.get("by").text();
    let who = caller.as_ref().map_or("nobody", SpiffeId::as_str);
    PolicyTestResult {
        file: file.display().to_string(),
        call: format!("{who} {}", request_line.unwrap_or("TCP")),
        passed: verdict == expected && by.is_none_or(|by| because.contains(by)),
        expected: expected.to_owned(),
        verdict: verdict.to_owned(),
        because,
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    /// The YAML examples in docs/guides/access.md, in order.
    fn read_guide_examples() -> Vec<String> {
        let page = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/guides/access.md");
        let page = fs::read_to_string(page).unwrap();
        let blocks = page.split("```yaml\n").skip(1);
        blocks
            .map(|block| block.split("```").next().unwrap().to_owned())
            .collect()
    }

    #[test]
    fn documented_examples_parse_and_pass() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("access-test.yaml");
        for example in read_guide_examples() {
            if example.starts_with("# access-test.yaml") {
                fs::write(&file, &example).unwrap();
                continue;
            }
            for document in yaml::read_documents(&example).unwrap() {
                let (read, findings) = rules::parse_object(&document.value());
                assert!(read.is_some(), "{findings:?}");
            }
            if example.contains("name: readers") {
                fs::write(dir.path().join("readers.yaml"), example).unwrap();
            }
        }
        let results = run_test_file(&file).unwrap();
        assert!(
            results.len() == 3 && results.iter().all(|result| result.passed),
            "{results:#?}"
        );
    }

    #[test]
    fn wrong_verdict_fails_and_unknown_field_is_reported() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("test.yaml");
        let write = |tests: &str| {
            let policy =
                "apiVersion: security.istio.io/v1\nkind: AuthorizationPolicy\nmetadata: {name: none}\nspec: {}\n";
            fs::write(dir.path().join("none.yaml"), policy).unwrap();
            fs::write(&file, format!("policies: [none.yaml]\ntests: [{tests}]\n")).unwrap();
            run_test_file(&file)
        };
        let results = write("{caller: a/b, request: GET /, expect: allow}, {caller: a/b, expect: deny}").unwrap();
        let passed: Vec<_> = results.iter().map(|result| result.passed).collect();
        assert_eq!(passed, [false, true], "{results:#?}");
        let failure = write("{caler: a/b, expect: deny}").unwrap_err().to_string();
        assert!(failure.contains("did you mean caller?"), "{failure}");
    }

    #[test]
    fn a_file_that_tests_nothing_is_an_error() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("test.yaml");
        fs::write(dir.path().join("empty.yaml"), "# nothing\n").unwrap();
        for (text, error) in [
            ("", "no tests in"),
            ("# tests:\n---\n", "no tests in"),
            ("{}", "tests has no entries"),
            ("tests: []", "tests has no entries"),
            (
                "tests: [{expect: allow}]\n---\ntests:\n# - {expect: deny}",
                ":3: tests has no entries",
            ),
            ("policies: [empty.yaml]\ntests: [{expect: allow}]", "no objects in"),
            (
                "tests: [{expect: allow, \"\\e[2J\\n\": 1}]",
                "tests[0].\\u001b[2J\\n unknown field",
            ),
        ] {
            fs::write(&file, text).unwrap();
            let failure = run_test_file(&file).unwrap_err();
            assert!(
                failure.exit == CliExitCode::Usage && failure.to_string().contains(error),
                "{text}: {failure}"
            );
        }
    }
}
