//! What the benchmarks that run at two sizes share: a region with peers, the operator's commands, and the table.

use std::{path::Path, process::Stdio};

use lab::{LabRegion, LabSpec, LocalFederation, child::die_with_parent};
use mesh::runtime::clock;

use crate::RegistryBenchArgs;

/// The figures at one size, in the order in which they were measured.
#[derive(Default)]
pub(crate) struct Costs(Vec<(&'static str, f64)>);

impl Costs {
    pub(crate) fn add(&mut self, figure: &'static str, value: f64) {
        println!("  {figure}: {value:.3}");
        self.0.push((figure, value));
    }

    pub(crate) fn get(&self, figure: &str) -> f64 {
        self.0
            .iter()
            .find(|(name, _)| *name == figure)
            .map_or(f64::NAN, |(_, value)| *value)
    }

    pub(crate) async fn time_commands(&mut self, args: &RegistryBenchArgs, region: &LabRegion) -> anyhow::Result<()> {
        for (figure, name) in [("status (s)", "status"), ("top (s)", "top"), ("doctor (s)", "doctor")] {
            let mut command = tokio::process::Command::from(die_with_parent(args.executable()?));
            command
                .args([name, "--output", "json", "--credentials"])
                .arg(region.credentials())
                .stdin(Stdio::null());
            let began = clock::now();
            let output = command.output().await?;
            // `doctor` also exits with an error if it finds a fault.
            anyhow::ensure!(
                !output.stdout.is_empty(),
                "{name}: {}",
                String::from_utf8_lossy(&output.stderr)
            );
            self.add(figure, began.elapsed().as_secs_f64());
        }
        Ok(())
    }
}

/// Prints the figures at a tenth of `size` and at `size`, and on the straight line through both at `target`.
pub(crate) fn print_growth(unit: &str, size: usize, target: usize, [small, large]: [&Costs; 2]) {
    println!("\n{unit:<56} {:>10} {size:>10} {target:>10} (extrapolated)", size / 10);
    let steps = (target as f64 - size as f64) / (size - size / 10) as f64;
    for ((figure, small), (_, large)) in small.0.iter().zip(&large.0) {
        println!(
            "{figure:<56} {small:>10.2} {large:>10.2} {:>10.2}",
            large + (large - small).max(0.0) * steps
        );
    }
}

/// Starts a region of three nodes with these `settings`, and its peers of one node each.
pub(crate) async fn start_regions(
    args: &RegistryBenchArgs,
    dir: &Path,
    settings: &str,
    peers: usize,
) -> anyhow::Result<[LocalFederation; 2]> {
    let spec = LabSpec {
        regions: vec!["eu".to_owned()],
        nodes: 3,
        workloads: 0,
        callers: Vec::new(),
        log: "warn".to_owned(),
        settings: settings.to_owned(),
        ..LabSpec::three_regions(args.executable()?)
    };
    let mut own = LocalFederation::plan(&dir.join("own"), &spec).map_err(anyhow::Error::msg)?;
    own.regions[0].bootstrap_registry().await.map_err(anyhow::Error::msg)?;
    let names: Vec<_> = (0..peers).map(|at| format!("peer-{at}")).collect();
    let names: Vec<_> = names.iter().map(String::as_str).collect();
    let mut others = bench::configure_bench_regions(&spec.executable, &dir.join("peers"), &names, 1)?;
    for peer in &mut others.regions {
        peer.bootstrap_registry().await.map_err(anyhow::Error::msg)?;
        own.regions[0].peer_with(peer).await.map_err(anyhow::Error::msg)?;
    }
    Ok([own, others])
}
