//! Installs the plugin's files in the runtime's plugin directory, and removes them.
//!
//! A plugin that cannot start stops every pod on the node, and a node may have an older C library, another one, or no
//! shell. So the program is installed with its dynamic loader and libraries, and started by interpreter scripts alone.

use std::{
    collections::BTreeSet,
    fs::{self, File, Permissions},
    io::{self, Write as _},
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use super::PLUGIN;

/// The subdirectory that holds the program and its libraries, in a numbered directory per installation.
const PROGRAMS: &str = "isthmus-cni.d";
/// What remains of a removed plugin. CRI-O and Multus stop a pod with the plugins that started it, and fail if one is
/// missing.
const REMOVED_PLUGIN: &str = "#!/bin/true\n";

/// Installs `program` as the plugin. An earlier installation is replaced atomically, and only by one that starts.
pub(super) fn install_files(program: &Path, bin_dir: &Path) -> io::Result<()> {
    let programs = bin_dir.join(PROGRAMS);
    fs::create_dir_all(&programs)?;
    let earlier: Vec<_> = fs::read_dir(&programs)?.collect::<io::Result<_>>()?;
    let numbers = earlier
        .iter()
        .map(|entry| entry.file_name().to_str()?.parse::<u64>().ok());
    let number = numbers.flatten().max().unwrap_or(0).wrapping_add(1);
    let directory = programs.join(number.to_string());
    let installed = copy_program(program, &directory).and_then(|script| {
        let trial = directory.join(PLUGIN);
        write_script(&trial, &script)?;
        check_plugin(&trial)?;
        write_script(&bin_dir.join(PLUGIN), &script)
    });
    let unused = match installed {
        Ok(()) => earlier.iter().map(fs::DirEntry::path).collect(),
        Err(_) => vec![build_loader_directory(&directory), directory],
    };
    for directory in unused {
        let _ = fs::remove_dir_all(directory); // The next installation tries again.
    }
    installed
}

/// Whether an installation is in place. A node's upgrade may empty the plugin directory.
pub(super) fn is_installed(bin_dir: &Path) -> bool {
    bin_dir.join(PLUGIN).is_file() && bin_dir.join(PROGRAMS).is_dir()
}

pub(super) fn remove_files(bin_dir: &Path) -> io::Result<()> {
    if bin_dir.join(PLUGIN).exists() {
        write_script(&bin_dir.join(PLUGIN), REMOVED_PLUGIN)?;
    }
    match fs::remove_dir_all(bin_dir.join(PROGRAMS)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

/// Copies the program and the libraries that this process has loaded. Returns the script that starts the copy.
fn copy_program(program: &Path, directory: &Path) -> io::Result<String> {
    fs::create_dir(directory)?;
    let copy = |from: &Path, name: &str| {
        let to = directory.join(name);
        fs::copy(from, &to)?;
        // After a power loss, the script must not refer to an incomplete file.
        File::open(&to)?.sync_all()?;
        io::Result::Ok(to)
    };
    let program = copy(program, "isthmus")?;
    let mut loader = None;
    for (path, name) in list_libraries(&fs::read_to_string("/proc/self/maps")?) {
        let copied = copy(Path::new(path), name)?;
        if name.starts_with("ld-") {
            loader = Some(copied);
        }
    }
    let Some(loader) = loader else {
        return Ok(format!("#!{}\n", program.display()));
    };
    // A `#!` line takes one argument and the loader needs three, so there are two scripts. The kernel runs
    // `LOADER --library-path DIRECTORY:/loader PROGRAM PLUGIN`: the inner script's path is also the search path.
    let inner = build_loader_directory(directory);
    fs::create_dir_all(&inner)?;
    let inner = inner.join("loader");
    write_script(&inner, &format!("#!{} --library-path\n", loader.display()))?;
    Ok(format!("#!{} {}\n", inner.display(), program.display()))
}

fn build_loader_directory(directory: &Path) -> PathBuf {
    format!("{}:", directory.display()).into()
}

/// The path and file name of each shared library in the text of `/proc/self/maps`.
fn list_libraries(maps: &str) -> BTreeSet<(&str, &str)> {
    let paths = maps.lines().filter_map(|line| line.split_whitespace().nth(5));
    let files = paths.filter_map(|path| Some((path, path.rsplit_once('/')?.1)));
    let libraries = files.filter(|(_, name)| name.split('.').skip(1).any(|part| part == "so"));
    libraries.collect()
}

fn check_plugin(path: &Path) -> io::Result<()> {
    let mut plugin = Command::new(path);
    let output = plugin
        .env_clear()
        .env("CNI_COMMAND", "VERSION")
        .stdin(Stdio::null())
        .output()?;
    if String::from_utf8_lossy(&output.stdout).contains("supportedVersions") {
        return Ok(());
    }
    let stderr = String::from_utf8_lossy(&output.stderr);
    let text = format!(
        "the installed plugin does not start ({}): {}",
        output.status,
        stderr.trim()
    );
    Err(io::Error::other(text))
}

fn write_script(path: &Path, text: &str) -> io::Result<()> {
    replace_file(path, text, Permissions::from_mode(0o755), || true)
}

/// Replaces a file atomically, unless `is_current` finds just before the rename that another process changed it.
pub(super) fn replace_file(
    path: &Path,
    text: &str,
    permissions: Permissions,
    is_current: impl Fn() -> bool,
) -> io::Result<()> {
    // Runtimes ignore files with this extension.
    let temporary = path.with_file_name(".isthmus-cni.tmp");
    let mut file = File::create(&temporary)?;
    file.set_permissions(permissions)?;
    file.write_all(text.as_bytes())?;
    file.sync_all()?;
    // A file that is open for writing cannot be executed.
    drop(file);
    if is_current() {
        return fs::rename(temporary, path);
    }
    fs::remove_file(temporary)?;
    Err(io::Error::other("the file changed during the update"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn libraries_are_found_in_the_memory_map() {
        let maps = "55d0-55d1 r--p 00000000 fe:01 11  /usr/bin/isthmus\n\
                    7f00-7f01 r--p 00000000 fe:01 12  /usr/lib/libc.so.6\n\
                    7f01-7f02 r-xp 00026000 fe:01 12  /usr/lib/libc.so.6\n\
                    7f02-7f03 rw-p 00000000 00:00 0\n\
                    7f03-7f04 r-xp 00000000 00:00 0   [vdso]\n\
                    7f04-7f05 r--p 00000000 fe:01 13  /usr/lib/ld-linux-x86-64.so.2\n";
        let names: Vec<_> = list_libraries(maps).into_iter().map(|(_, name)| name).collect();
        assert_eq!(names, ["ld-linux-x86-64.so.2", "libc.so.6"]);
    }

    #[test]
    fn a_program_that_does_not_start_replaces_nothing() {
        let directory = tempfile::tempdir().unwrap();
        let (bin_dir, program) = (directory.path(), directory.path().join("broken"));
        fs::write(&program, "not a program").unwrap();
        fs::write(bin_dir.join(PLUGIN), "earlier").unwrap();
        fs::create_dir_all(bin_dir.join(PROGRAMS).join("1")).unwrap();
        install_files(&program, bin_dir).unwrap_err();
        assert_eq!(fs::read_to_string(bin_dir.join(PLUGIN)).unwrap(), "earlier");
        let left = fs::read_dir(bin_dir.join(PROGRAMS)).unwrap();
        assert_eq!(left.map(|entry| entry.unwrap().file_name()).collect::<Vec<_>>(), ["1"]);
    }
}
