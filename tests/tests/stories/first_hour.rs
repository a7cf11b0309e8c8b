//! Runs the commands of the README and the tutorial as written, and checks their output. Only commands that need cargo,
//! docker or kubectl are skipped. Any other code block that these tests cannot run fails them.

mod inheritance;
mod peering;
mod tutorial;

use std::{
    collections::BTreeSet,
    fs,
    io::{BufRead, BufReader},
    net::TcpListener,
    os::unix::process::{CommandExt, ExitStatusExt},
    path::Path,
    process::{Child, Command, Stdio},
    sync::{Arc, Mutex},
    thread,
    time::Duration,
};

use mesh::runtime::clock;
use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use tests::find_isthmus_binary;

const TEST_TIMEOUT: Duration = Duration::from_secs(60);
const COMMANDS_MAX: usize = 8;

/// Programs that need a toolchain, a container runtime or a cluster.
const SKIPPED_PROGRAMS: [&str; 3] = ["cargo", "docker", "kubectl"];
/// The heading of the first column of the table that `cargo demo` prints. The README shows the table in a `text`
/// block.
const DEMO_TABLE_START: &str = "SCENARIO ";
/// For each command whose output the README omits, text that the output must contain. Column padding is ignored.
const OMITTED_OUTPUT: [(&str, &[&str]); 3] = [
    (
        "isthmus --in eu status",
        &[
            "region eu",
            "1 leader",
            "us us connected",
            "eu-1-gateway-1 eu",
            "us-1-gateway-1 us",
        ],
    ),
    (
        "isthmus --in eu why pay.shop",
        &[
            "region us 100 %",
            "no healthy endpoint in the local region",
            "us/a ready us-1-gateway-1",
        ],
    ),
    (
        "isthmus --in eu doctor",
        &["ok registry", "ok quorum", "ok trust", "ok peers 1 connected"],
    ),
];

/// `isthmus up` takes the first free ports, which a region of another test may be about to use again.
static DEFAULT_PORTS: parking_lot::Mutex<()> = parking_lot::Mutex::new(());

/// A fenced code block.
struct CodeBlock {
    language: String,
    /// The line number of the closing fence.
    end: usize,
    lines: Vec<String>,
}

/// A README command and its expected output.
struct ReadmeStep {
    command: String,
    prints: Vec<String>,
}

/// Returns a page's code blocks. Panics on a block in none of these languages, since no test would run it.
fn read_code_blocks(page: &str, languages: &[&str]) -> Vec<CodeBlock> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(page);
    let text = fs::read_to_string(path).unwrap();
    let (mut blocks, mut lines) = (Vec::new(), text.lines().zip(1..));
    while let Some((line, number)) = lines.next() {
        let Some(language) = line.strip_prefix("```") else {
            let is_code = line.starts_with("    ") || line.contains("```") || line.contains("~~~");
            assert!(!is_code, "{page}:{number}: use an unindented ``` fence for code");
            continue;
        };
        let body = lines.by_ref().map(|(line, _)| line).take_while(|line| *line != "```");
        let body: Vec<String> = body.map(str::to_owned).collect();
        let is_demo_table = language == "text" && body.first().is_some_and(|line| line.starts_with(DEMO_TABLE_START));
        assert!(
            languages.contains(&language) || is_demo_table,
            "{page}:{number}: no test runs this code block; make it a `console` block"
        );
        blocks.push(CodeBlock {
            language: language.to_owned(),
            end: number + body.len() + 1,
            lines: body,
        });
    }
    blocks
}

/// Returns the commands of the first `console` block, which is the quick start, and those of all later ones.
fn read_console_steps() -> (Vec<ReadmeStep>, Vec<ReadmeStep>) {
    let mut blocks = read_code_blocks("README.md", &["console", "sh"]);
    blocks.retain(|block| block.language == "console");
    assert!(blocks[0].end <= 50, "the quick start does not fit on the first screen");
    let quick_start = parse_steps(&blocks[0]);
    let count = quick_start.len();
    assert!((4..=COMMANDS_MAX).contains(&count), "{count} commands");
    (quick_start, blocks[1..].iter().flat_map(parse_steps).collect())
}

fn parse_steps(block: &CodeBlock) -> Vec<ReadmeStep> {
    let mut steps: Vec<ReadmeStep> = Vec::new();
    for line in &block.lines {
        if let Some(command) = line.strip_prefix("$ ") {
            steps.push(ReadmeStep {
                command: strip_shell_comment(command).to_owned(),
                prints: Vec::new(),
            });
        } else {
            let step = steps.last_mut().expect("a `console` block starts with `$ COMMAND`");
            step.prints.push(line.clone());
        }
    }
    steps
}

fn strip_shell_comment(line: &str) -> &str {
    line.split_once(" #").map_or(line, |(command, _)| command).trim()
}

/// Builds a shell that runs `command` in `home`, with the `isthmus` under test on its `PATH` and stderr sent to stdout.
fn build_shell(home: &Path, command: &str) -> Command {
    let tools = find_isthmus_binary().parent().unwrap().to_owned();
    let path = std::env::join_paths(
        [tools]
            .into_iter()
            .chain(std::env::split_paths(&std::env::var_os("PATH").unwrap())),
    );
    let mut shell = Command::new("sh");
    for name in [
        "ISTHMUS_REGISTRY",
        "ISTHMUS_CREDENTIALS",
        "ISTHMUS_CONTEXT",
        "ISTHMUS_LOG",
        "ISTHMUS_IN",
        "no_proxy",
        "NO_PROXY",
    ] {
        shell.env_remove(name);
    }
    shell
        .args(["-c", &format!("exec 2>&1; exec {command}")])
        .current_dir(home)
        .env("PATH", path.unwrap())
        .env("XDG_DATA_HOME", home.join("data"))
        .stdin(Stdio::null());
    shell
}

/// A shell that runs one command with its own home directory. Dropping it kills the whole process group.
struct ShellSession {
    child: Child,
    printed: Arc<Mutex<String>>,
}

impl ShellSession {
    fn open(home: &Path, command: &str) -> Self {
        let mut child = build_shell(home, command)
            .stdout(Stdio::piped())
            .process_group(0)
            .spawn()
            .unwrap();
        let printed = Arc::new(Mutex::new(String::new()));
        let (mut output, kept) = (BufReader::new(child.stdout.take().unwrap()), Arc::clone(&printed));
        thread::spawn(move || {
            let mut line = Vec::new();
            while output.read_until(b'\n', &mut line).is_ok_and(|read| read > 0) {
                kept.lock().unwrap().push_str(&String::from_utf8_lossy(&line));
                line.clear();
            }
        });
        Self { child, printed }
    }

    fn output(&self) -> String {
        self.printed.lock().unwrap().clone()
    }

    /// The first of `lines` that has not been printed. Words with a digit or a slash vary between machines and match any
    /// such word.
    fn find_missing_line<'a>(&self, lines: &'a [String]) -> Option<&'a String> {
        let shape = |line: &str| -> Vec<String> {
            let words = line.split_whitespace().map(|word| {
                let varies = word.contains(|c: char| c.is_ascii_digit() || c == '/');
                if varies { "_".to_owned() } else { word.to_owned() }
            });
            words.collect()
        };
        let printed: Vec<_> = self.output().lines().map(shape).collect();
        lines
            .iter()
            .find(|line| *line != "…" && !printed.contains(&shape(line)))
    }

    fn wait_for_lines(&self, lines: &[String]) {
        let begun = clock::now();
        while let Some(missing) = self.find_missing_line(lines) {
            assert!(
                begun.elapsed() < TEST_TIMEOUT,
                "the page shows {missing:?}, which was not printed:\n{}",
                self.output()
            );
            thread::sleep(Duration::from_millis(20));
        }
    }

    fn signal(&self, signal: Signal) {
        let group = Pid::from_raw(i32::try_from(self.child.id()).unwrap()).unwrap();
        // The process group may have exited already.
        let _ = kill_process_group(group, signal);
    }

    /// Waits for the command to exit and returns its exit code.
    fn wait_for_exit(&mut self) -> i32 {
        let begun = clock::now();
        loop {
            if let Some(status) = self.child.try_wait().unwrap() {
                return status.code().unwrap_or_else(|| 128 + status.signal().unwrap());
            }
            assert!(
                begun.elapsed() < TEST_TIMEOUT,
                "the command did not exit:\n{}",
                self.output()
            );
            thread::sleep(Duration::from_millis(20));
        }
    }

    /// Sends SIGINT to the process group, like Ctrl-C, and returns the exit code.
    fn interrupt(mut self) -> i32 {
        self.signal(Signal::INT);
        self.wait_for_exit()
    }
}

impl Drop for ShellSession {
    fn drop(&mut self) {
        self.signal(Signal::KILL);
        let _ = self.child.wait();
    }
}

fn bind_free_port() -> TcpListener {
    TcpListener::bind("127.0.0.1:0").unwrap()
}

/// Repeats a read-only command until it succeeds and prints the text listed in [`OMITTED_OUTPUT`]. Early attempts may
/// fail: `doctor` reports a fault while the machine's disk is busy.
fn check_readonly_readme_command(home: &Path, step: &ReadmeStep) {
    let command = &step.command;
    let known = OMITTED_OUTPUT.iter().find(|(known, _)| known == command);
    let Some((_, expected)) = known.filter(|_| step.prints.is_empty()) else {
        assert!(
            !step.prints.is_empty(),
            "add `{command}` to OMITTED_OUTPUT, or show its output in the README"
        );
        let mut terminal = ShellSession::open(home, command);
        terminal.wait_for_lines(&step.prints);
        assert_eq!(terminal.wait_for_exit(), 0, "{command}:\n{}", terminal.output());
        return;
    };
    let begun = clock::now();
    loop {
        let output = build_shell(home, command).output().unwrap();
        let printed = String::from_utf8_lossy(&output.stdout);
        let words = printed.split_whitespace().collect::<Vec<_>>().join(" ");
        if output.status.success() && expected.iter().all(|part| words.contains(part)) {
            break;
        }
        assert!(
            begun.elapsed() < TEST_TIMEOUT,
            "`{command}` must succeed and print {expected:?}; {}:\n{printed}",
            output.status
        );
        thread::sleep(Duration::from_millis(200));
    }
}

/// Runs an `isthmus install` command, and checks that its manifests name its region and no image other than `image`.
fn check_install_command(command: &str, image: &str) {
    let home = tempfile::tempdir().unwrap();
    // Like the README's pipe, take only standard output.
    let script = format!("{command} >manifests.yaml");
    let output = build_shell(home.path(), &script)
        .current_dir(home.path())
        .output()
        .unwrap();
    let messages = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{command}:\n{messages}");
    let manifests = fs::read_to_string(home.path().join("manifests.yaml")).unwrap();
    mesh::yaml::read_documents(&manifests).unwrap();

    let images = manifests.lines().filter_map(|line| line.trim().strip_prefix("image: "));
    let images: BTreeSet<_> = images.map(|name| name.trim_matches('"')).collect();
    assert_eq!(images, BTreeSet::from([image]), "{command}");
    let mut words = command.split_whitespace().skip_while(|word| *word != "--region");
    let region = format!("--set=region={}", words.nth(1).unwrap());
    assert!(manifests.contains(&region), "{command} does not print {region}");
}

#[test]
fn readme_install_commands_use_the_pushed_image() {
    let (mut repository, mut pushed, mut installs) = (String::new(), String::new(), 0);
    let scripts = read_code_blocks("README.md", &["console", "sh"])
        .into_iter()
        .filter(|block| block.language == "sh");
    for line in scripts.flat_map(|block| block.lines) {
        let line = strip_shell_comment(&line).replace("$IMAGE", &repository);
        let commands = line.split(['|', '&', ';']).map(str::trim);
        for command in commands.filter(|command| !command.is_empty()) {
            if let Some(value) = command.strip_prefix("IMAGE=") {
                value.clone_into(&mut repository);
            } else if let Some(image) = command.strip_prefix("docker push ") {
                image.clone_into(&mut pushed);
            } else if command.starts_with("isthmus install ") {
                check_install_command(command, &pushed);
                installs += 1;
            } else {
                let program = command.split(' ').next().unwrap();
                assert!(
                    SKIPPED_PROGRAMS.contains(&program),
                    "no test runs `{command}` of the README; move it to a `console` block"
                );
            }
        }
    }
    assert_eq!(installs, 2, "the README installs one region in each of two clusters");
}

#[test]
fn readme_quick_start_works_as_written() {
    test_support::require!(Tool("curl"), Tool("python3"));
    let _ports = DEFAULT_PORTS.lock();
    let home = tempfile::tempdir().unwrap();
    fs::write(home.path().join("hello.txt"), "hello\n").unwrap();
    // Use a free port instead of the README's 8080, which may be in use.
    let free = bind_free_port().local_addr().unwrap();
    let (steps, inspection_steps) = read_console_steps();
    let (mut open, mut last) = (Vec::new(), String::new());
    for step in &steps {
        let command = step.command.replace("8080", &free.port().to_string());
        let command = command.replace("up --region us", "up --region us --log warn,tunnel=debug");
        let mut terminal = ShellSession::open(home.path(), &command);
        terminal.wait_for_lines(&step.prints);
        if command.starts_with("isthmus up") || command.contains("--service") {
            open.push((command, terminal));
        } else {
            assert_eq!(terminal.wait_for_exit(), 0, "{command}:\n{}", terminal.output());
            last = command;
        }
    }
    for step in &inspection_steps {
        check_readonly_readme_command(home.path(), step);
    }

    let begun = clock::now();
    let (_, us) = &open[1];
    let is_tunnel_log = |line: &str| line.contains("service=pay.shop") && line.contains("source_region=eu");
    while !us.output().lines().any(is_tunnel_log) {
        assert!(
            begun.elapsed() < TEST_TIMEOUT,
            "the gateway logged no tunnel:\n{}",
            us.output()
        );
        thread::sleep(Duration::from_millis(20));
    }

    let mut seven = ShellSession::open(home.path(), "isthmus run --in eu -- sh -c 'exit 7'");
    assert_eq!(seven.wait_for_exit(), 7, "{}", seven.output());
    let left = fs::read_dir(home.path().join("data/isthmus/regions/eu/workloads"))
        .unwrap()
        .count();
    assert_eq!(left, 0, "finished commands left directories behind");

    // The command gets the user's NO_PROXY under the other spelling too, even if it is not UTF-8.
    let check = "printenv no_proxy | grep -a ,.corp.test,localhost";
    let command = format!(r"env NO_PROXY=$(printf '\377'),.corp.test isthmus run --in eu -- sh -c '{check}'");
    let mut kept = ShellSession::open(home.path(), &command);
    assert_eq!(kept.wait_for_exit(), 0, "{}", kept.output());

    inheritance::check_application_keeps_its_limits(home.path());

    // Killing a proxy also kills the application that it started, which frees the port.
    let mut killed = ShellSession::open(
        home.path(),
        "isthmus run --in eu -- sh -c 'echo pid $$; exec sleep 600'",
    );
    killed.wait_for_lines(&["pid 1".to_owned()]);
    let printed = killed.output();
    let command = printed.lines().find_map(|line| line.strip_prefix("pid ")).unwrap();
    let proxy = Pid::from_raw(i32::try_from(killed.child.id()).unwrap()).unwrap();
    kill_process(proxy, Signal::KILL).unwrap();
    assert_eq!(killed.wait_for_exit(), 137);
    let (begun, process) = (clock::now(), Path::new("/proc").join(command).join("cwd"));
    while process.read_link().is_ok() {
        assert!(begun.elapsed() < TEST_TIMEOUT, "{command} outlives its proxy");
        thread::sleep(Duration::from_millis(20));
    }

    // A port that another process listens on is rejected.
    let other = bind_free_port();
    let command = format!(
        "isthmus run --in eu --service cart.shop --port {} -- true",
        other.local_addr().unwrap().port()
    );
    let mut refused = ShellSession::open(home.path(), &command);
    assert_eq!(refused.wait_for_exit(), 4, "{}", refused.output());
    assert!(
        refused.output().contains("another process listens on port"),
        "{}",
        refused.output()
    );

    // A server is never reported ready under the wrong protocol, and a TCP port is reached through `--upstream`.
    let [app, local] = [bind_free_port(), bind_free_port()].map(|free| free.local_addr().unwrap().port());
    let serve = |protocol: &str| {
        let flags = format!("--in eu --service files.shop --port 7000:{app}/{protocol}");
        ShellSession::open(
            home.path(),
            &format!("isthmus run {flags} -- python3 -m http.server {app}"),
        )
    };
    let mut wrong = serve("grpc");
    assert_eq!(wrong.wait_for_exit(), 2, "{}", wrong.output());
    assert!(!wrong.output().contains("is ready"), "{}", wrong.output());
    let files = serve("tcp");
    files.wait_for_lines(&["isthmus: files.shop is ready in region eu; its proxy's admin pages: http://".to_owned()]);
    let curl = format!("curl -sf --retry 30 --retry-delay 1 --retry-all-errors http://127.0.0.1:{local}/");
    let command = format!("isthmus run --in eu --upstream {local}:files.shop:7000 -- {curl}");
    let mut caller = ShellSession::open(home.path(), &command);
    assert_eq!(caller.wait_for_exit(), 0, "{}", caller.output());
    drop(files);
    // The application sees only a reset, so the proxy says why.
    let command =
        format!("isthmus run --in eu --upstream {local}:fiels.shop:7000 -- curl -s http://127.0.0.1:{local}/");
    let mut typo = ShellSession::open(home.path(), &command);
    assert_ne!(typo.wait_for_exit(), 0, "{}", typo.output());
    let begun = clock::now();
    while !typo.output().contains("fiels.shop") {
        assert!(begun.elapsed() < TEST_TIMEOUT, "no reason: {}", typo.output());
        thread::sleep(Duration::from_millis(20));
    }

    // Issued credentials connect to the region that signed them, not to the region that runs on the default ports.
    for command in [
        "isthmus --in us operators add grace --role read",
        "isthmus --credentials grace status",
    ] {
        let mut terminal = ShellSession::open(home.path(), command);
        assert_eq!(terminal.wait_for_exit(), 0, "{command}:\n{}", terminal.output());
    }

    // A second start of a running region is rejected, and its state survives a restart.
    let (up, _) = open.first().unwrap();
    let up = up.clone();
    let mut second = ShellSession::open(home.path(), &up);
    assert_eq!(second.wait_for_exit(), 4, "{}", second.output());
    second.wait_for_lines(&["isthmus: region eu is already running in another process".to_owned()]);
    for (command, terminal) in open.drain(..2) {
        let printed = terminal.output();
        assert_eq!(terminal.interrupt(), 0, "{command}:\n{printed}");
    }
    for step in &steps[..2] {
        let terminal = ShellSession::open(home.path(), &step.command);
        terminal.wait_for_lines(&step.prints[..1]);
        open.push((step.command.clone(), terminal));
    }
    // The regions need a moment to find each other again.
    let begun = clock::now();
    loop {
        let mut again = ShellSession::open(home.path(), &last);
        assert_eq!(again.wait_for_exit(), 0, "{last}:\n{}", again.output());
        if again.output().contains("Directory listing") {
            break;
        }
        assert!(begun.elapsed() < TEST_TIMEOUT, "{last}:\n{}", again.output());
    }
}
