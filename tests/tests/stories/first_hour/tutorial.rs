//! Follows `docs/tutorial.md`.

use super::*;

/// Runs a command to its end. One that only reads is repeated until an earlier change has arrived, and a drill until a
/// busy machine has sent it enough requests.
fn run_step(home: &Path, command: &str, step: &ReadmeStep) {
    let begun = clock::now();
    let only_reads = step.command.contains("curl ") || step.command.contains(" why ");
    loop {
        let mut terminal = ShellSession::open(home, command);
        let code = terminal.wait_for_exit();
        let is_as_shown = code == 0 && terminal.find_missing_line(&step.prints).is_none();
        let may_repeat = only_reads || terminal.output().contains("repeat the drill under load");
        if is_as_shown || !may_repeat || begun.elapsed() > TEST_TIMEOUT {
            assert_eq!(code, 0, "{command}:\n{}", terminal.output());
            return terminal.wait_for_lines(&step.prints);
        }
    }
}

#[test]
fn tutorial_works_as_written() {
    test_support::require!(Tool("curl"), Tool("python3"));
    let _ports = DEFAULT_PORTS.lock();
    let home = tempfile::tempdir().unwrap();
    let mut block = lab::PortBlock::reserve(5).unwrap();
    let ports = ["7001", "7002", "7003", "7004", "7080"];
    let ports = ports.map(|shown| (shown, block.take().unwrap().port().to_string()));
    let with_free_ports = |text: &str| {
        let replace = |word: &str| {
            let port = ports.iter().find(|(shown, _)| word.contains(shown));
            port.map_or_else(|| word.to_owned(), |(shown, free)| word.replace(shown, free))
        };
        text.split_inclusive(' ').map(replace).collect::<String>()
    };
    let mut running = Vec::new();
    for block in read_code_blocks("docs/tutorial.md", &["console", "yaml"]) {
        if block.language == "yaml" {
            let name = block.lines[0]
                .strip_prefix("# ")
                .expect("the first line names the file");
            fs::write(home.path().join(name), with_free_ports(&block.lines.join("\n"))).unwrap();
            continue;
        }
        for step in parse_steps(&block) {
            let script = with_free_ports(step.command.trim_end_matches('&'));
            let command = format!("sh -c '{}'", script.replace('\'', r"'\''"));
            if step.command.ends_with('&') {
                let terminal = ShellSession::open(home.path(), &command);
                terminal.wait_for_lines(&step.prints);
                running.push(terminal);
            } else {
                run_step(home.path(), &command, &step);
            }
        }
    }
    assert_eq!(
        running.len(),
        9,
        "three regions, four servers, the ingress and the load"
    );
}
