//! Builds the lab's Docker images if they are missing, and loads them into clusters.

use std::time::Duration;

use admin_client::failure::{CliError, CliResult};

use super::{
    KindOptions,
    cluster::{KindCluster, docker},
    command::ToolCommand,
};

const SOFTWARE_DOCKERFILE: &str = include_str!("../../../tests/kind/software.Dockerfile");
/// A release build without a cache takes about half an hour on one core.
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

fn has_image(image: &str) -> CliResult<bool> {
    split_image_name(image)?;
    let id = docker("images --quiet").arg(image).run()?;
    Ok(!id.is_empty())
}

fn start_build(options: &KindOptions, image: &str) -> ToolCommand {
    options.report(&format!("building image {image}"));
    let command = docker("build --quiet --tag");
    command.arg(image).timeout(BUILD_TIMEOUT)
}

pub(super) fn ensure_isthmus_image(options: &KindOptions) -> CliResult {
    let image = &options.image;
    if has_image(image)? {
        return Ok(());
    }
    let checkout = options.checkout.as_ref().ok_or_else(|| {
        CliError::not_found(format!(
            "image {image} not found in docker; name another with --image, or run this in a checkout of the source, \
             which builds it"
        ))
    })?;
    let dockerfile = checkout.join("deploy/docker/Dockerfile");
    let build = start_build(options, image).arg("--file").arg(dockerfile);
    build.arg(checkout).run().map(drop)
}

/// Builds the software image if it is missing, which needs no checkout, and loads it into the cluster.
pub(super) fn load_software_image(cluster: &KindCluster) -> CliResult {
    let image = &cluster.options.software_image;
    if !has_image(image)? {
        let build = start_build(&cluster.options, image);
        build.arg("-").input(SOFTWARE_DOCKERFILE).run()?;
    }
    load_image(cluster, image)
}

pub(super) fn load_image(cluster: &KindCluster, image: &str) -> CliResult {
    match cluster.kind("load docker-image").arg(image).run() {
        Ok(_) => Ok(()),
        Err(error) => Err(error.context(format!("cannot load image {image} into {cluster}"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn image_needs_a_tag_other_than_latest() {
        assert_eq!(split_image_name("host:5000/a:1").unwrap(), ("host:5000/a", "1"));
        for image in ["isthmus", "isthmus:latest", "host:5000/isthmus"] {
            assert!(split_image_name(image).is_err(), "{image}");
        }
    }
}
