//! The command line.

use std::path::PathBuf;

/// The command line.
#[derive(Debug)]
pub(crate) struct Options {
    experiments: Vec<String>,
    /// The largest cluster.
    pub(crate) max: usize,
    /// The seed of the first run. The other runs use the next numbers.
    pub(crate) seed: u64,
    /// Fewer and shorter runs.
    pub(crate) quick: bool,
    /// The folder for the results.
    pub(crate) out: Option<PathBuf>,
}

impl Options {
    /// Parses the arguments of this program.
    pub(crate) fn read(usage: &str) -> Result<Self, String> {
        let docs = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../../docs/benchmarks");
        let mut options = Self { experiments: Vec::new(), max: 2_048, seed: 1, quick: false, out: Some(docs) };
        let mut arguments = std::env::args().skip(1);
        while let Some(argument) = arguments.next() {
            let mut value = || arguments.next().ok_or_else(|| format!("{argument} needs a value\n{usage}"));
            match argument.as_str() {
                "--max" => options.max = value()?.parse().map_err(|_| usage.to_owned())?,
                "--seed" => options.seed = value()?.parse().map_err(|_| usage.to_owned())?,
                "--quick" => options.quick = true,
                "--out" => options.out = Some(value()?).filter(|out| out != "-").map(PathBuf::from),
                // Cargo adds this.
                "--bench" => {}
                name if !name.starts_with('-') => options.experiments.push(name.to_owned()),
                _ => return Err(usage.to_owned()),
            }
        }
        Ok(options)
    }

    pub(crate) fn wants(&self, name: &str) -> bool {
        self.experiments.is_empty() || self.experiments.iter().any(|wanted| wanted == name)
    }

    /// The number of runs, of which `usual` are the default.
    pub(crate) fn runs(&self, usual: u64) -> u64 {
        if self.quick { (usual / 10).max(1) } else { usual }
    }

    /// The sizes up to the maximum.
    pub(crate) fn sizes<'a>(&self, all: &'a [usize]) -> impl Iterator<Item = usize> + 'a {
        let max = self.max;
        all.iter().copied().filter(move |size| *size <= max)
    }
}
