//! Child processes with a timeout and captured output, and the ways to wait for them.

use std::{
    ffi::OsStr,
    io::{self, BufRead, BufReader, Read, Write},
    panic,
    process::{Child, Command, Stdio},
    sync::Arc,
    thread::{self, JoinHandle},
    time::Duration,
};

use admin_client::failure::{CliError, CliResult, OrFail};
use mesh::runtime::clock;
use parking_lot::Mutex;
use tokio::time::Instant;

/// Longer than any `--timeout` that the lab passes to a tool, so that the tool's own message is reported.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(420);
/// How long to read after a process has exited. Only a process that it left behind keeps the pipes open for longer.
const OUTPUT_TIMEOUT: Duration = Duration::from_secs(10);
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Each attempt usually starts a process, which competes with the clusters for CPU.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// Often enough to show that a long step is alive, and rarely enough for the log of a CI job.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(15);
/// Longer arguments are join tokens or scripts, and are left out of error messages.
const SHOWN_ARGUMENT_BYTES_MAX: usize = 160;
/// A failed image build prints its whole log, with the cause at the end.
const SHOWN_ERROR_LINES_MAX: usize = 20;

/// A command line that has not started yet.
#[must_use]
pub(super) struct ToolCommand {
    command: Command,
    input: Option<String>,
    timeout: Duration,
}

impl ToolCommand {
    pub(super) fn new(program: impl AsRef<OsStr>) -> Self {
        let mut command = Command::new(program);
        // These variables conflict with `isthmus --context`.
        for name in ["ISTHMUS_IN", "ISTHMUS_REGISTRY", "ISTHMUS_CREDENTIALS"] {
            command.env_remove(name);
        }
        Self {
            command,
            input: None,
            timeout: COMMAND_TIMEOUT,
        }
    }

    /// Appends arguments that are separated by spaces. There is no quoting.
    pub(super) fn words(mut self, words: &str) -> Self {
        self.command.args(words.split_whitespace());
        self
    }

    pub(super) fn arg(mut self, argument: impl AsRef<OsStr>) -> Self {
        self.command.arg(argument);
        self
    }

    /// Sets the text of standard input.
    pub(super) fn input(mut self, text: impl Into<String>) -> Self {
        self.input = Some(text.into());
        self
    }

    pub(super) fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Runs the command to its end and returns its trimmed standard output. An error includes its standard error.
    pub(super) fn run(self) -> CliResult<String> {
        self.spawn()?.wait()
    }

    /// Runs a long command, and regularly reports its duration and the last line of its standard error.
    pub(super) fn run_with_progress(self, report: impl Fn(&str)) -> CliResult {
        let mut running = self.spawn()?;
        let mut reported = running.started;
        while !running.has_exited()? && running.started.elapsed() < running.timeout {
            thread::sleep(EXIT_POLL_INTERVAL);
            if reported.elapsed() >= PROGRESS_INTERVAL {
                reported = clock::now();
                let (seconds, line) = (running.started.elapsed().as_secs(), running.stderr.join_last_lines(1));
                report(format!("  {seconds} s so far  {line}").trim_end());
            }
        }
        running.wait().map(drop)
    }

    /// Runs a command whose failure is expected in some states, or is noticed by a later check.
    pub(super) fn run_ignoring_failure(self) {
        drop(self.run());
    }

    pub(super) fn spawn(mut self) -> CliResult<RunningCommand> {
        let description = self.describe();
        let stdin = self.input.as_ref().map_or_else(Stdio::null, |_| Stdio::piped());
        let command = self.command.stdin(stdin).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().or_fail_with(format!("cannot run `{description}`"))?;
        if let (Some(mut pipe), Some(text)) = (child.stdin.take(), self.input) {
            // If the command stops reading, its exit status says why.
            thread::spawn(move || drop(pipe.write_all(text.as_bytes())));
        }
        Ok(RunningCommand {
            stdout: OutputReader::start(child.stdout.take().expect("standard output is piped")),
            stderr: OutputReader::start(child.stderr.take().expect("standard error is piped")),
            child,
            description,
            started: clock::now(),
            timeout: self.timeout,
        })
    }

    fn describe(&self) -> String {
        let arguments = self.command.get_args().map(|argument| match argument.len() {
            0..=SHOWN_ARGUMENT_BYTES_MAX => argument.to_string_lossy(),
            _ => "…".into(),
        });
        let program = self.command.get_program().to_string_lossy();
        [program].into_iter().chain(arguments).collect::<Vec<_>>().join(" ")
    }
}

/// A line of output and the wall-clock time at which it arrived.
#[derive(Clone)]
pub(super) struct OutputLine {
    pub(super) at_ms: i64,
    pub(super) text: String,
}

/// Collects the lines of a pipe in a thread.
struct OutputReader {
    lines: Arc<Mutex<Vec<OutputLine>>>,
    thread: JoinHandle<()>,
}

impl OutputReader {
    fn start(pipe: impl Read + Send + 'static) -> Self {
        let lines = Arc::new(Mutex::new(Vec::new()));
        let collected = Arc::clone(&lines);
        let thread = thread::spawn(move || {
            for bytes in BufReader::new(pipe).split(b'\n').map_while(Result::ok) {
                let (at_ms, text) = (clock::wall().0, String::from_utf8_lossy(&bytes).into_owned());
                collected.lock().push(OutputLine { at_ms, text });
            }
        });
        Self { lines, thread }
    }

    fn join_last_lines(&self, count: usize) -> String {
        let lines = self.lines.lock();
        let last = lines.iter().skip(lines.len().saturating_sub(count));
        let texts: Vec<_> = last.map(|line| line.text.as_str()).collect();
        texts.join("\n").trim().to_owned()
    }
}

/// A child process. Dropping it kills the process.
pub(super) struct RunningCommand {
    child: Child,
    description: String,
    started: Instant,
    timeout: Duration,
    stdout: OutputReader,
    stderr: OutputReader,
}

impl RunningCommand {
    /// The standard output so far.
    pub(super) fn lines(&self) -> Vec<OutputLine> {
        self.stdout.lines.lock().clone()
    }

    pub(super) fn has_exited(&mut self) -> CliResult<bool> {
        Ok(self.child.try_wait()?.is_some())
    }

    /// Waits for the end of the process, with the result of [`ToolCommand::run`].
    pub(super) fn wait(&mut self) -> CliResult<String> {
        let status = loop {
            match self.child.try_wait()? {
                Some(status) => break status,
                None if self.started.elapsed() < self.timeout => thread::sleep(EXIT_POLL_INTERVAL),
                None => return Err(self.error(&format!("timed out after {} s", self.timeout.as_secs()))),
            }
        };
        let exited = clock::now();
        let is_read = || self.stdout.thread.is_finished() && self.stderr.thread.is_finished();
        while !is_read() && exited.elapsed() < OUTPUT_TIMEOUT {
            thread::sleep(EXIT_POLL_INTERVAL);
        }
        match status.success() {
            true => Ok(self.stdout.join_last_lines(usize::MAX)),
            false => Err(self.error(&format!("failed with {status}"))),
        }
    }

    /// An error with the command line and its standard error.
    pub(super) fn error(&self, what: &str) -> CliError {
        let stderr = self.stderr.join_last_lines(SHOWN_ERROR_LINES_MAX);
        let separator = if stderr.is_empty() { "" } else { ": " };
        CliError::failed(format!("`{}` {what}{separator}{stderr}", self.description))
    }
}

impl Drop for RunningCommand {
    fn drop(&mut self) {
        // Both fail only if the process is already gone.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Fails with `advice` if the program is not on the search path.
pub(super) fn require_program(program: &str, advice: &str) -> CliResult {
    match Command::new(program).arg("--help").output() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            Err(CliError::failed(format!("{program} not found; {advice}")))
        }
        started => started.map(drop).or_fail_with(format!("cannot run {program}")),
    }
}

/// Repeats `attempt` until it succeeds. After `timeout`, returns its last error.
pub(super) fn retry<T>(timeout: Duration, mut attempt: impl FnMut() -> CliResult<T>) -> CliResult<T> {
    let started = clock::now();
    loop {
        match attempt() {
            Err(_) if started.elapsed() < timeout => thread::sleep(RETRY_INTERVAL),
            result => return result,
        }
    }
}

/// Calls `work` for all items at once, and returns the results in their order.
pub(super) fn map_in_parallel<T: Sync, R: Send>(items: &[T], work: impl Fn(&T) -> R + Sync) -> Vec<R> {
    thread::scope(|scope| {
        let threads: Vec<_> = items.iter().map(|item| scope.spawn(|| work(item))).collect();
        let results = threads.into_iter().map(|thread| thread.join());
        results
            .map(|result| result.unwrap_or_else(|payload| panic::resume_unwind(payload)))
            .collect()
    })
}

pub(super) fn sleep_seconds(seconds: u64) {
    thread::sleep(Duration::from_secs(seconds));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn input_larger_than_a_pipe_comes_back_as_output() {
        let text = "line\n".repeat(50_000);
        assert_eq!(ToolCommand::new("cat").input(&text).run().unwrap(), text.trim());
    }

    #[test]
    fn error_has_the_command_and_its_stderr_but_no_token() {
        let command = ToolCommand::new("sh").arg("-c").arg("echo no $((1 + 1)) >&2; exit 3");
        assert_eq!(
            command.arg("t".repeat(200)).run().unwrap_err().to_string(),
            "`sh -c echo no $((1 + 1)) >&2; exit 3 …` failed with exit status: 3: no 2"
        );
    }

    #[test]
    fn command_that_hangs_times_out() {
        let mut command = ToolCommand::new("sleep").words("600");
        command.timeout = Duration::ZERO;
        let error = command.run().unwrap_err();
        assert_eq!(error.to_string(), "`sleep 600` timed out after 0 s");
    }

    #[test]
    fn missing_program_is_named() {
        let error = require_program("isthmus-no-such-tool", "install it").unwrap_err();
        assert_eq!(error.to_string(), "isthmus-no-such-tool not found; install it");
    }
}
