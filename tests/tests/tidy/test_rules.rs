//! Rules for test code: no test skips itself except through `require!`, and none puts an upper bound on wall-clock time.
//! They match text, so they find the usual forms and do not replace review.

use super::source::{SourceFunction, measure_indent, separate_test_code, split_functions};
use crate::{assert_no_violations, read_source_files};

/// The shortest timeout that a test may use. A shorter one is a performance target, not a guard against hangs.
const TIMEOUT_SECONDS_MIN: u64 = 20;
/// Paths exempt from the rules for tests: benchmarks measure time, the simulation and the fuzz targets use virtual
/// time, and the rules' own files quote what they reject.
const EXEMPT: [&str; 4] = ["tests/benches/", "tests/src/sim", "tests/src/fuzz", "tests/tests/tidy"];
/// Marks a scenario that `cargo test` leaves to a second command.
const REAL_TIME: &str = "#[ignore = \"real time\"]";
/// The test targets that `.ci/run` also runs with `--ignored`.
const REAL_TIME_TARGETS: [&str; 2] = ["tests/tests/stories/", "tests/tests/wan.rs"];

/// Applies `rule` to every function of test code.
fn find_rule_violations(rule: fn(&SourceFunction<'_>) -> Vec<String>) -> Vec<String> {
    let (mut found, mut checked) = (Vec::new(), 0);
    for (name, text) in read_source_files(".rs") {
        if EXEMPT.iter().any(|prefix| name.starts_with(prefix)) {
            continue;
        }
        let is_test_file = name.split(['/', '.']).any(|part| part == "tests" || part == "testing");
        let (code, test_modules) = separate_test_code(&text);
        let others = split_functions(&code).into_iter();
        let others = others.filter(|function| is_test_file || is_test(function));
        for function in others.chain(split_functions(&test_modules)) {
            checked += 1;
            let broken = rule(&function).into_iter();
            found.extend(broken.map(|what| format!("{name}: {}: {what}", function.name)));
        }
    }
    assert!(checked > 1_000, "only {checked} functions of test code were found");
    found
}

fn is_test(function: &SourceFunction<'_>) -> bool {
    function.header.contains("#[test]") || function.header.contains("#[tokio::test")
}

fn find_test_skips(function: &SourceFunction<'_>) -> Vec<String> {
    let mut found = Vec::new();
    // `#[ignore]` is allowed on functions that write golden files on request, since they are not tests.
    let is_allowed = function.header.contains("#[ignore = \"writes ") || function.header.contains(REAL_TIME);
    if function.header.contains("#[ignore") && !is_allowed {
        found.push("#[ignore]".to_owned());
    }
    for (at, line) in function.lines.iter().enumerate() {
        let announces = line.contains("println!(") && line.to_lowercase().contains("\"skip");
        let returns = !line.trim_start().starts_with("//")
            && ["return;", "return ", "return,"]
                .iter()
                .any(|form| line.contains(form) && !line.contains('"'));
        if announces || (returns && is_test(function) && !is_in_closure(&function.lines[..=at])) {
            found.push(line.trim().to_owned());
        }
    }
    found
}

/// Whether the last line is inside a closure, an async block or an inner function.
fn is_in_closure(lines: &[&str]) -> bool {
    let mut depth = usize::MAX;
    lines[1..].iter().rev().any(|line| {
        let encloses = !line.is_empty() && measure_indent(line) < depth;
        depth = if encloses { measure_indent(line) } else { depth };
        let is_condition = ["if ", "} else", "while ", "match "]
            .iter()
            .any(|word| line.trim_start().starts_with(word));
        encloses && !is_condition && ["async ", "|", "fn "].iter().any(|mark| line.contains(mark))
    })
}

fn find_time_bounds(function: &SourceFunction<'_>) -> Vec<String> {
    let code = function
        .lines
        .iter()
        .filter(|line| !line.trim_start().starts_with("//"));
    let body = code
        .map(|line| line.trim())
        .collect::<Vec<_>>()
        .join(" ")
        .replace("( ", "(");
    if ["start_paused", "paused clock"]
        .iter()
        .any(|mark| function.header.contains(mark))
    {
        return Vec::new();
    }
    let real_time = body.split("time::pause()").next().unwrap_or_default();
    let statements: Vec<_> = real_time.split(';').map(str::trim).collect();
    let is_measurement = |text: &str| {
        ["elapsed()", "now() - ", "duration_since("]
            .iter()
            .any(|mark| text.contains(mark))
    };
    // Collect the expressions that hold a measured time: `elapsed()` and variables computed from it.
    let mut measured = vec!["elapsed()"];
    for statement in &statements {
        let binding = statement
            .rsplit_once("let ")
            .and_then(|(_, rest)| rest.split_once(" = "));
        let binding = binding.filter(|(_, value)| is_measurement(value) && !value.contains("f64"));
        measured.extend(binding.map(|(name, _)| name));
    }
    let mut found = Vec::new();
    for (at, statement) in statements.iter().enumerate() {
        let asserted = ["assert!(", "ensure!("]
            .iter()
            .find_map(|name| Some(statement.split_once(name)?.1));
        let is_bound = asserted.is_some_and(|condition| {
            let limits = |value: &&str| condition.contains(&format!("{value} <"));
            let limits_time = measured.iter().any(limits) || (is_measurement(condition) && condition.contains(" <"));
            let has_deadline = limits(&"now()") && !body.to_uppercase().contains("TEST_TIMEOUT");
            has_deadline || (limits_time && !condition.to_uppercase().contains("TEST_TIMEOUT"))
        });
        // A timeout that the test expects to expire does not limit how long the test may take.
        let with_next = statements[at..statements.len().min(at + 2)].concat();
        let may_expire = statement.contains("let _ = ")
            || ["is_err()", "_err(", "Err(_) =>"]
                .iter()
                .any(|mark| with_next.contains(mark));
        if is_bound || (has_short_timeout(statement) && !may_expire) {
            found.push((*statement).to_owned());
        }
    }
    found
}

fn has_short_timeout(statement: &str) -> bool {
    let statement = statement.replace("std::time::", "");
    let calls = ["timeout(Duration::from_", "within(Duration::from_"].iter();
    let arguments = calls.filter_map(|call| statement.split_once(call));
    // A method such as `.timeout(..)` sets an option of the code under test.
    arguments
        .filter(|(before, _)| !before.ends_with(['.', '_']) || before.ends_with("eventually_"))
        .any(|(_, argument)| {
            let seconds = argument
                .strip_prefix("secs(")
                .and_then(|rest| rest.split(')').next()?.parse::<u64>().ok());
            argument.starts_with("millis") || seconds.is_some_and(|seconds| seconds < TIMEOUT_SECONDS_MIN)
        })
}

#[test]
fn tests_skip_only_through_require() {
    assert_no_violations(
        "a test that needs root or a tool begins with test_support::require!; no other test is ignored or returns early",
        &find_rule_violations(find_test_skips),
    );
}

#[test]
fn real_time_scenarios_are_where_ci_runs_them() {
    let mut misplaced = Vec::new();
    for (name, text) in read_source_files(".rs") {
        if text.contains(REAL_TIME) && !REAL_TIME_TARGETS.iter().any(|target| name.starts_with(target)) {
            misplaced.push(name);
        }
    }
    assert_no_violations("CI runs ignored tests only in `stories` and `wan`", &misplaced);
}

#[test]
fn tests_put_no_upper_bound_on_wall_clock_time() {
    assert_no_violations(
        "pause the clock, count events or write a benchmark; wait for an event with test_support::TEST_TIMEOUT",
        &find_rule_violations(find_time_bounds),
    );
}

/// Whether `rule` rejects a test with this attribute and body.
fn rule_rejects_example(rule: fn(&SourceFunction<'_>) -> Vec<String>, attribute: &str, body: &str) -> bool {
    let text = format!(
        "{attribute}\nasync fn example() {{\n    {}\n}}",
        body.replace('\n', "\n    ")
    );
    !rule(&split_functions(&text.lines().collect::<Vec<_>>())[0]).is_empty()
}

#[test]
fn skip_rule_distinguishes_skips_from_other_returns() {
    assert!(rule_rejects_example(find_test_skips, "#[test]\n#[ignore]", "run();"));
    for (body, is_skip) in [
        ("if !is_root() || !has_tool() {\n    return;\n}", true),
        ("let Some(tool) = find() else { return };", true),
        ("println!(\"skipped: needs root\");", true),
        ("require!(Mount);", false),
        ("let task = async {\n    if done {\n        return;\n    }\n};", false),
    ] {
        assert_eq!(
            rule_rejects_example(find_test_skips, "#[test]", body),
            is_skip,
            "{body}"
        );
    }
}

#[test]
fn time_rule_distinguishes_upper_bounds_from_waits() {
    for (body, is_bound) in [
        ("assert!(\n    begun.elapsed() < LIMIT,\n);", true),
        ("assert!(begun.elapsed().as_millis() <= 50);", true),
        ("let took = clock::now() - begun;\nassert!(took < LIMIT);", true),
        (
            "let until = clock::now() + LIMIT;\nassert!(clock::now() < until);",
            true,
        ),
        ("timeout(Duration::from_secs(5), work).await.unwrap();", true),
        ("eventually_within(Duration::from_millis(5), work).await;", true),
        ("assert!(begun.elapsed() < TEST_TIMEOUT);", false),
        ("assert!(begun.elapsed() >= DELAY);", false),
        (
            "let late = timeout(Duration::from_millis(5), work).await;\nassert!(late.is_err());",
            false,
        ),
        ("tokio::time::pause();\nassert!(begun.elapsed() < LIMIT);", false),
    ] {
        assert_eq!(
            rule_rejects_example(find_time_bounds, "#[tokio::test]", body),
            is_bound,
            "{body}"
        );
        assert!(!rule_rejects_example(
            find_time_bounds,
            "#[tokio::test(start_paused = true)]",
            body
        ));
    }
}
