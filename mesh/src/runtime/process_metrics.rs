//! The standard Prometheus process metrics and the cgroup's memory, read at each scrape. A value that the system does
//! not provide is left out.

use std::{fmt::Write, fs, path::Path};

use rustix::{
    process::{Resource, getrlimit},
    time::{ClockId, clock_gettime},
};

use super::metric_header::write_metric_header;

/// The unit of the times in `/proc`, which is the same on all supported platforms.
const TICKS_PER_SECOND: f64 = 100.0;
/// cgroup v1 shows "no limit" as a number near `i64::MAX`.
const CGROUP_LIMIT_MAX: u64 = 1 << 60;

/// Where one cgroup version keeps its memory figures.
struct CgroupLayout {
    /// The controller's name in `/proc/self/cgroup`, which is also its directory.
    controller: &'static str,
    limit_file: &'static str,
    usage_file: &'static str,
    /// The key in `memory.stat` of the page cache that the kernel reclaims first.
    reclaimable_key: &'static str,
}

const CGROUP_LAYOUTS: [CgroupLayout; 2] = [
    CgroupLayout {
        controller: "",
        limit_file: "memory.max",
        usage_file: "memory.current",
        reclaimable_key: "inactive_file",
    },
    CgroupLayout {
        controller: "memory",
        limit_file: "memory.limit_in_bytes",
        usage_file: "memory.usage_in_bytes",
        reclaimable_key: "total_inactive_file",
    },
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct CgroupMemory {
    limit: u64,
    /// The working set, as the kubelet computes it.
    usage: u64,
}

/// Appends the metrics in the Prometheus text format.
pub(super) fn render_process_metrics(text: &mut String) {
    let mut write = |name: &str, help: &str, value: Option<f64>| {
        let kind = if name.ends_with("_total") { "counter" } else { "gauge" };
        if let Some(value) = value {
            write_metric_header(text, name, kind, help);
            // Writing to a `String` cannot fail.
            let _ = writeln!(text, "{name} {value}");
        }
    };
    let cpu = clock_gettime(ClockId::ProcessCPUTime);
    let cpu = cpu.tv_sec as f64 + cpu.tv_nsec as f64 / 1e9;
    write("process_cpu_seconds_total", "user and system CPU time", Some(cpu));
    let resident = find_number(&read_text("/proc/self/status"), "VmRSS:").map(|kib| kib as f64 * 1024.0);
    write("process_resident_memory_bytes", "resident memory", resident);
    let open = fs::read_dir("/proc/self/fd").ok().map(|files| files.count() as f64);
    write("process_open_fds", "open file descriptors", open);
    let open_max = getrlimit(Resource::Nofile).current.map(|limit| limit as f64);
    write("process_max_fds", "limit on open file descriptors", open_max);
    let help = "asynchronous tasks that are running, such as one per connection";
    write("isthmus_tasks", help, Some(super::tasks::count_running_tasks() as f64));
    let started = parse_start_time(&read_text("/proc/self/stat"), &read_text("/proc/stat"));
    write(
        "process_start_time_seconds",
        "when the process started, in Unix time",
        started,
    );
    let memory = read_cgroup_memory(Path::new("/sys/fs/cgroup"), &read_text("/proc/self/cgroup"));
    let help = "memory limit of the process's cgroup; absent without a limit";
    write(
        "isthmus_cgroup_memory_limit_bytes",
        help,
        memory.map(|memory| memory.limit as f64),
    );
    let help = "working set of the process's cgroup; absent without a limit";
    write(
        "isthmus_cgroup_memory_usage_bytes",
        help,
        memory.map(|memory| memory.usage as f64),
    );
}

/// Returns an empty text if the file cannot be read.
fn read_text(path: impl AsRef<Path>) -> String {
    fs::read_to_string(path).unwrap_or_default()
}

/// The number after `key`, in the line that starts with it.
fn find_number(text: &str, key: &str) -> Option<u64> {
    text.lines().find_map(|line| {
        let mut words = line.split_whitespace();
        words.next().filter(|word| *word == key)?;
        words.next()?.parse().ok()
    })
}

fn parse_start_time(process_stat: &str, system_stat: &str) -> Option<f64> {
    // Field 22. Field 2 is the command in parentheses, which may contain anything.
    let (_, fields) = process_stat.rsplit_once(')')?;
    let ticks: f64 = fields.split_whitespace().nth(19)?.parse().ok()?;
    Some(find_number(system_stat, "btime")? as f64 + ticks / TICKS_PER_SECOND)
}

/// Reads the nearest cgroup with a memory limit: the process's own, or an ancestor such as its pod's. In a container
/// without a cgroup namespace the path does not exist, and `mount` itself is the container's cgroup.
fn read_cgroup_memory(mount: &Path, membership: &str) -> Option<CgroupMemory> {
    membership.lines().find_map(|line| {
        let (controllers, path) = line.split_once(':')?.1.split_once(':')?;
        let is_listed = |layout: &&CgroupLayout| controllers.split(',').any(|name| name == layout.controller);
        let layout = CGROUP_LAYOUTS.iter().find(is_listed)?;
        Path::new(path.trim_start_matches('/')).ancestors().find_map(|group| {
            let directory = mount.join(layout.controller).join(group);
            let read_number = |file: &str| read_text(directory.join(file)).trim().parse::<u64>().ok();
            let limit = read_number(layout.limit_file).filter(|limit| *limit < CGROUP_LIMIT_MAX)?;
            let reclaimable = find_number(&read_text(directory.join("memory.stat")), layout.reclaimable_key);
            let usage = read_number(layout.usage_file)?.saturating_sub(reclaimable.unwrap_or(0));
            Some(CgroupMemory { limit, usage })
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn standard_process_metrics_are_positive() {
        let mut text = String::new();
        render_process_metrics(&mut text);
        for name in [
            "cpu_seconds_total",
            "resident_memory_bytes",
            "open_fds",
            "max_fds",
            "start_time_seconds",
        ] {
            let prefix = format!("process_{name} ");
            let value = text.lines().find_map(|line| line.strip_prefix(&prefix));
            assert!(
                value.is_some_and(|value| value.parse::<f64>().unwrap() > 0.0),
                "{name} in {text}"
            );
        }
    }

    #[test]
    fn start_time_is_parsed_whatever_the_command_name() {
        let stat = format!("7 (a) b) S {}250 9", "0 ".repeat(18));
        assert_eq!(parse_start_time(&stat, "cpu 1 2\nbtime 1000\n"), Some(1_002.5));
    }

    #[test]
    fn cgroup_memory_comes_from_the_nearest_limit() {
        let mount = tempfile::tempdir().unwrap();
        for (file, text) in [
            ("pod/proxy/memory.max", "max\n"),
            ("pod/memory.max", "1000\n"),
            ("pod/memory.current", "900\n"),
            ("pod/memory.stat", "anon 600\ninactive_file 200\n"),
            ("memory/unit/memory.limit_in_bytes", "500\n"),
            ("memory/unit/memory.usage_in_bytes", "100\n"),
            ("memory/memory.limit_in_bytes", "9223372036854771712\n"),
            ("memory/memory.usage_in_bytes", "100\n"),
        ] {
            let path = mount.path().join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        for (membership, expected) in [
            ("0::/pod/proxy\n", Some((1_000, 700))),
            ("0::/other\n", None),
            ("5:cpu,cpuacct:/pod\n4:memory:/unit\n", Some((500, 100))),
            ("4:memory:/\n", None),
        ] {
            let found = read_cgroup_memory(mount.path(), membership);
            assert_eq!(
                found.map(|memory| (memory.limit, memory.usage)),
                expected,
                "{membership}"
            );
        }
    }
}
