//! Backward compatibility test: fails if the current binary lacks anything that a release exposed to scripts.
//!
//! `tests/golden/<release>/surface/` lists each release's public interface, one entry per line. The same code records a
//! release and inspects the current binary; `README.md` in this directory has the command.
#![allow(clippy::unwrap_used, clippy::panic, reason = "a test stops where it fails")]

mod command_line;
mod config_keys;
mod endpoints;
mod invocations;
mod kind_lab;
mod region;
mod rust_api;
mod scenario;
mod sources;

use std::{
    collections::{BTreeMap, BTreeSet},
    env, fs,
    path::{Path, PathBuf},
    process::{Command, Output},
};

use self::{
    region::{PathsAndKindsToProbe, PeeredRegions},
    scenario::ApiSurfaceRecorder,
};

type PublicInterfaceItems = BTreeSet<String>;

/// A binary's public interface: for each golden file, the lines that name its flags, keys, fields or metrics.
#[derive(Default)]
struct ApiSurface(BTreeMap<String, PublicInterfaceItems>);

impl ApiSurface {
    fn add(&mut self, file: &str, entries: impl IntoIterator<Item = String>) {
        self.0.entry(file.to_owned()).or_default().extend(entries);
    }

    fn entries(&self, file: &str) -> impl Iterator<Item = &String> {
        self.0.get(file).into_iter().flatten()
    }

    /// Loads the interface that all earlier releases recorded in the golden `files`, except the entries in
    /// `surface-exceptions.txt`.
    fn from_releases(files: &[&str]) -> Self {
        let exceptions = fs::read_to_string(find_golden_dir().join("surface-exceptions.txt")).unwrap();
        let exceptions = exceptions
            .lines()
            .filter(|line| !line.is_empty() && !line.starts_with('#'));
        let exceptions: Vec<_> = exceptions.collect();
        let mut surface = Self::default();
        for release in list_releases() {
            for file in files {
                let path = find_golden_dir().join(format!("{release}/surface/{file}.txt"));
                let text = fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
                let is_promised = |entry: &&str| {
                    let line = format!("{release} {file}: {entry}");
                    !exceptions.iter().any(|prefix| line.starts_with(prefix))
                };
                surface.add(file, text.lines().filter(is_promised).map(str::to_owned));
            }
        }
        surface
    }

    fn missing_from(&self, current: &Self) -> Vec<String> {
        let mut missing = Vec::new();
        for (file, entries) in &self.0 {
            let is_missing = |entry: &&String| !current.0.get(file).is_some_and(|found| found.contains(*entry));
            missing.extend(
                entries
                    .iter()
                    .filter(is_missing)
                    .map(|entry| format!("{file}: {entry}")),
            );
        }
        missing
    }

    fn assert_subset_of(&self, current: &Self) {
        for (file, entries) in &self.0 {
            assert!(!entries.is_empty(), "no release has entries in {file}.txt");
        }
        let missing = self.missing_from(current);
        assert!(
            missing.is_empty(),
            "a release had these, and the current binary does not; restore them, deprecated if necessary:\n{}",
            missing.join("\n")
        );
    }
}

/// An `isthmus` binary.
#[derive(Clone)]
struct IsthmusBinary(PathBuf);

impl IsthmusBinary {
    fn current() -> Self {
        Self(env!("CARGO_BIN_EXE_isthmus").into())
    }

    /// Runs without the caller's environment, so that it cannot find a real region or cluster.
    fn command(&self) -> Command {
        let mut command = Command::new(&self.0);
        command.env_clear();
        command
    }

    fn run(&self, arguments: &[&str]) -> Output {
        self.command().args(arguments).output().unwrap()
    }
}

fn find_workspace_root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap()
}

fn find_golden_dir() -> PathBuf {
    find_workspace_root().join("tests/golden")
}

fn list_releases() -> Vec<String> {
    let paths = fs::read_dir(find_golden_dir())
        .unwrap()
        .map(|entry| entry.unwrap().path());
    let paths = paths.filter(|path| path.join("surface").is_dir());
    let releases: Vec<_> = paths
        .map(|path| path.file_name().unwrap().to_str().unwrap().to_owned())
        .collect();
    for first in ["0.1.0", "0.2.0", "0.3.0-81f53269", "0.4.0"] {
        assert!(releases.iter().any(|release| release == first), "{first} is missing");
    }
    releases
}

#[test]
fn commands_and_flags_of_every_release_exist() {
    let mut current = ApiSurface::default();
    current.add("commands", command_line::list_cli_entries(&IsthmusBinary::current()));
    ApiSurface::from_releases(&["commands"]).assert_subset_of(&current);
}

#[test]
fn configuration_keys_of_every_release_are_accepted() {
    let mut current = ApiSurface::default();
    current.add("config-keys", config_keys::list_config_keys(&IsthmusBinary::current()));
    ApiSurface::from_releases(&["config-keys"]).assert_subset_of(&current);
}

#[test]
fn grpc_methods_admin_fields_and_helm_values_of_every_release_exist() {
    let mut current = ApiSurface::default();
    current.add("grpc", proto::METHODS.iter().map(|&method| method.to_owned()));
    current.add("admin-fields", sources::list_admin_fields(find_workspace_root()));
    current.add("helm-values", sources::list_helm_values(find_workspace_root()));
    ApiSurface::from_releases(&["admin-fields", "grpc", "helm-values"]).assert_subset_of(&current);
}

/// The generated types are exhaustive, so a new field or variant breaks a struct literal or a `match`.
#[test]
fn released_protobuf_types_gain_no_field_or_variant() {
    let (mut released, mut current) = (ApiSurface::default(), ApiSurface::default());
    // Types still grew before 0.4.0, so earlier releases have no such file.
    for release in list_releases() {
        let text = fs::read_to_string(find_golden_dir().join(release).join("surface/proto-shapes.txt"));
        released.add("proto-shapes", text.unwrap_or_default().lines().map(str::to_owned));
    }

    current.add("proto-shapes", sources::list_protobuf_shapes(find_workspace_root()));
    released.assert_subset_of(&current);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn runtime_interfaces_of_every_release_exist() {
    /// Maximum observation rounds. Some fields and metrics appear only after a heartbeat or a scrape interval.
    const ROUNDS_MAX: usize = 15;
    let promised = ApiSurface::from_releases(&["exit-codes", "json-fields", "kinds", "metrics", "reasons", "routes"]);
    let last_word = |entry: &String| entry.rsplit(' ').next().unwrap().to_owned();
    let candidates = PathsAndKindsToProbe {
        paths: promised.entries("routes").map(last_word).collect(),
        kinds: promised.entries("kinds").cloned().collect(),
    };
    let mut scenario = ApiSurfaceRecorder::start(PeeredRegions::start(IsthmusBinary::current()).await, &candidates);
    for _ in 0..ROUNDS_MAX {
        scenario.observe();
        if promised
            .missing_from(&scenario.surface)
            .iter()
            .all(|entry| ApiSurfaceRecorder::is_teardown_entry(entry))
        {
            break;
        }
    }
    promised.assert_subset_of(&scenario.finish().await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "writes the files of a release"]
async fn record_release() {
    const ROUNDS: usize = 5;
    let variable = |name| PathBuf::from(env::var_os(name).unwrap_or_else(|| panic!("set {name}")));
    let (binary, source) = (IsthmusBinary(variable("RELEASE_BINARY")), variable("RELEASE_SOURCE"));
    let candidates = PathsAndKindsToProbe {
        paths: sources::list_route_paths(&source),
        kinds: sources::list_object_kinds(&source),
    };
    let mut scenario = ApiSurfaceRecorder::start(PeeredRegions::start(binary.clone()).await, &candidates);
    (0..ROUNDS).for_each(|_| scenario.observe());
    let mut surface = scenario.finish().await;
    surface.add("commands", command_line::list_cli_entries(&binary));
    surface.add("config-keys", config_keys::list_config_keys(&binary));
    surface.add("admin-fields", sources::list_admin_fields(&source));
    surface.add("grpc", sources::list_grpc_methods(&source));
    surface.add("helm-values", sources::list_helm_values(&source));
    surface.add("proto-shapes", sources::list_protobuf_shapes(&source));
    let directory = find_golden_dir().join(variable("RELEASE")).join("surface");
    fs::create_dir_all(&directory).unwrap();
    for (file, entries) in surface.0 {
        // An entry that lists a JSON field with its type makes the entry without a type redundant.
        let is_implied = |entry: &String| {
            let prefix = format!("{entry} ");
            let mut later = entries.range(prefix.clone()..);
            file == "json-fields" && later.next().is_some_and(|next| next.starts_with(&prefix))
        };
        let kept = entries.iter().filter(|entry| !is_implied(entry));
        let text: String = kept.map(|entry| format!("{entry}\n")).collect();
        fs::write(directory.join(format!("{file}.txt")), text).unwrap();
    }
}

#[test]
fn cargo_chart_and_image_have_the_same_version() {
    let version = env!("CARGO_PKG_VERSION");
    let stdout = |arguments| String::from_utf8(IsthmusBinary::current().run(arguments).stdout).unwrap();
    let printed = stdout(&["--version"]);
    let words: Vec<_> = printed.split_whitespace().collect();
    assert_eq!(words[..2], ["isthmus", version]);
    assert_eq!(printed.trim(), concat!("isthmus ", env!("ISTHMUS_VERSION")));

    let read = |path| fs::read_to_string(find_workspace_root().join(path)).unwrap();
    let (chart, dockerfile) = (read("deploy/helm/isthmus/Chart.yaml"), read("deploy/docker/Dockerfile"));
    for (text, expected) in [
        (&chart, format!("\nversion: {version}\n")),
        (&chart, format!("\nappVersion: \"{version}\"\n")),
        (&dockerfile, format!("org.opencontainers.image.version=\"{version}\"")),
        (&dockerfile, format!("--tag isthmus:{version} ")),
        (&stdout(&["install", "--region", "eu"]), format!("isthmus:{version}")),
    ] {
        assert!(text.contains(&expected), "{expected:?} is missing from:\n{text}");
    }
}
