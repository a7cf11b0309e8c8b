//! Builds the lab's Docker images if they are missing, and loads them into clusters.

use std::{
    env,
    fs::{self, File, Permissions},
    io::Read,
    os::unix::fs::{MetadataExt, PermissionsExt},
    path::Path,
    process,
    time::Duration,
};

use admin_client::failure::{CliError, CliResult, OrFail};

use super::{
    KindOptions,
    cluster::{KindCluster, docker},
    command::ToolCommand,
    manifest::{fill_placeholders, include_manifest},
    prerequisites::{name_own_platform, read_docker_platform},
};

const SOFTWARE_DOCKERFILE: &str = include_manifest!("software.Dockerfile");
const BINARY_DOCKERFILE: &str = include_manifest!("binary.Dockerfile");
/// Only this image is made of the running binary. Another name, such as `isthmus:old`, may stand for other code.
const DEFAULT_IMAGE: &str = concat!("isthmus:", env!("CARGO_PKG_VERSION"));
/// Linkers put the names of the required symbol versions within the first few pages.
const BINARY_HEAD_BYTES: u64 = 256 * 1024;
/// Enough for a release build on one slow core.
const BUILD_TIMEOUT: Duration = Duration::from_secs(3 * 3600);

/// Splits an image's name into its repository and tag.
pub(super) fn split_image_name(image: &str) -> CliResult<(&str, &str)> {
    let parts = image.rsplit_once(':');
    let parts = parts.filter(|(_, tag)| !tag.contains('/') && *tag != "latest");
    parts.ok_or_else(|| {
        CliError::usage(format!(
            "image {image} needs a tag other than latest, which Kubernetes would try to pull; add one with docker tag"
        ))
    })
}

/// Fails if the image exists but the nodes could not run it.
fn has_image(image: &str) -> CliResult<bool> {
    split_image_name(image)?;
    if docker("images --quiet").arg(image).run()?.is_empty() {
        return Ok(false);
    }
    let actual = docker("image inspect --format {{.Os}}/{{.Architecture}}")
        .arg(image)
        .run()?;
    match read_docker_platform() {
        Some(needed) if needed != actual => Err(CliError::failed(format!(
            "image {image} is for {actual}, but docker runs {needed}; pull or build it with --platform {needed}"
        ))),
        _ => Ok(true),
    }
}

fn start_build(options: &KindOptions, image: &str, source: &str) -> ToolCommand {
    options.report(&format!("building image {image} from {source}"));
    docker("build --force-rm --tag").arg(image).timeout(BUILD_TIMEOUT)
}

/// Builds a missing image from the running binary, or else from the source.
pub(super) fn ensure_isthmus_image(options: &KindOptions) -> CliResult {
    let image = &options.image;
    if has_image(image)? {
        options.report(&format!("using the existing image {image}"));
        return warn_of_stale_image(options);
    }
    let Err(obstacle) = build_from_binary(options) else {
        return Ok(());
    };
    let checkout = options.checkout.as_ref().ok_or_else(|| {
        CliError::not_found(format!(
            "image {image} not found in docker; name another with --image, or run this in a checkout of the source, \
             which builds it\ncannot reuse this binary: {obstacle}"
        ))
    })?;
    options.report(&format!("cannot reuse this binary: {obstacle}"));
    build_from_source(options, checkout)
}

/// Only warns, because the user may have built the image, and existing clusters would keep running it anyway.
fn warn_of_stale_image(options: &KindOptions) -> CliResult {
    if options.image != DEFAULT_IMAGE {
        return Ok(());
    }
    let filter = format!("label={}", read_binary_label(&options.executable)?);
    if docker("images --quiet --filter")
        .arg(filter)
        .arg(DEFAULT_IMAGE)
        .run()?
        .is_empty()
    {
        options.report(&format!(
"warning: it was not made of this binary; to remake it, run docker rmi {DEFAULT_IMAGE} and isthmus kind down"
));
    }
    Ok(())
}

/// An image label that changes whenever the binary is rebuilt.
fn read_binary_label(executable: &Path) -> CliResult<String> {
    let file = fs::metadata(executable).or_fail_with(format!("cannot read {}", executable.display()))?;
    Ok(format!("dev.isthmus.binary={}-{}", file.len(), file.mtime()))
}

fn build_from_binary(options: &KindOptions) -> CliResult {
    if options.image != DEFAULT_IMAGE {
        return Err(CliError::failed(format!("--image is not the default, {DEFAULT_IMAGE}")));
    }
    let own = name_own_platform();
    if let Some(needed) = read_docker_platform().filter(|needed| *needed != own) {
        return Err(CliError::failed(format!("it is for {own}, but docker runs {needed}")));
    }
    // The binary's own directory may hold gigabytes, all of which Docker would read.
    let context = env::temp_dir().join(format!("isthmus-image-{}", process::id()));
    fs::create_dir(&context).or_fail_with(format!("cannot create {}", context.display()))?;
    let built = write_build_context(&options.executable, &context).and_then(|()| {
        let build = start_build(options, DEFAULT_IMAGE, "this binary").arg("--quiet");
        let build = build.arg("--label").arg(read_binary_label(&options.executable)?);
        build.arg(&context).run_with_progress(|line| options.report(line))
    });
    // A leftover directory does not affect the image.
    let _ = fs::remove_dir_all(&context);
    built
}

fn write_build_context(executable: &Path, context: &Path) -> CliResult {
    let copy = context.join("isthmus");
    fs::copy(executable, &copy).or_fail_with(format!("cannot copy it to {}", copy.display()))?;
    // Pods run it as several users.
    fs::set_permissions(&copy, Permissions::from_mode(0o755))?;
    let mut head = Vec::new();
    File::open(&copy)?.take(BINARY_HEAD_BYTES).read_to_end(&mut head)?;
    let dockerfile = fill_placeholders(BINARY_DOCKERFILE, &[("RELEASE", choose_debian_release(&head))])?;
    Ok(fs::write(context.join("Dockerfile"), dockerfile)?)
}

/// The oldest release whose glibc has all the symbol versions that a binary names.
fn choose_debian_release(binary: &[u8]) -> &'static str {
    let text = String::from_utf8_lossy(binary);
    let minor_versions = text
        .split('\0')
        .filter_map(|name| name.strip_prefix("GLIBC_2.")?.parse::<u32>().ok());
    match minor_versions.max().unwrap_or(0) {
        0..=36 => "bookworm",
        37..=41 => "trixie",
        _ => "unstable",
    }
}

fn build_from_source(options: &KindOptions, checkout: &Path) -> CliResult {
    let build = start_build(
        options,
        &options.image,
        "source, which takes as long as a release build",
    );
    let build = build.arg("--file").arg(checkout.join("deploy/docker/Dockerfile"));
    build.arg(checkout).run_with_progress(|line| options.report(line))
}

/// Builds the software image if it is missing, which needs no checkout, and loads it into the cluster.
pub(super) fn load_software_image(cluster: &KindCluster) -> CliResult {
    let image = &cluster.options.software_image;
    if !has_image(image)? {
        let build = start_build(&cluster.options, image, "Debian's packages");
        let build = build.words("--quiet -").input(SOFTWARE_DOCKERFILE);
        build.run_with_progress(|line| cluster.options.report(line))?;
    }
    load_image(cluster, image)
}

pub(super) fn load_image(cluster: &KindCluster, image: &str) -> CliResult {
    let load = cluster.kind("load docker-image").arg(image);
    let loaded = load.run_with_progress(|line| cluster.options.report(line));
    loaded.map_err(|error| error.context(format!("cannot load image {image} into {cluster}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn base_image_has_the_newest_glibc_that_the_binary_names() {
        for (names, release) in [
            ("static", "bookworm"),
            ("GLIBC_2.2.5 GLIBC_2.36 GLIBC_2.9 GCC_4.2.0", "bookworm"),
            ("GLIBC_2.39 GLIBC_2.4", "trixie"),
            ("GLIBC_2.17 GLIBC_2.42", "unstable"),
        ] {
            assert_eq!(choose_debian_release(names.replace(' ', "\0").as_bytes()), release);
        }
    }

    #[test]
    fn image_needs_a_tag_other_than_latest() {
        assert_eq!(split_image_name("host:5000/a:1").unwrap(), ("host:5000/a", "1"));
        for image in ["isthmus", "isthmus:latest", "host:5000/isthmus"] {
            assert!(split_image_name(image).is_err(), "{image}");
        }
    }
}
