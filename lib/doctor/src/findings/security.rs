//! Findings about half-secured clusters, and about certificates that expire.

use std::collections::BTreeSet;

use muster_api::cluster::Security;

use super::{Evidence, Level, Report, statuses};

const DAY: i64 = 24 * 3_600;
/// A certificate that expires within this many seconds causes a warning. Automatic renewal usually happens a month
/// before the expiry, so by this point it has probably failed.
const SOON: i64 = 14 * DAY;
const ADVICE: &str = "One secret secures all ports: see docs/operations/secret.md.";

impl Report<'_> {
    pub(super) fn check_security(&mut self, evidence: &Evidence) {
        let nodes: Vec<(&str, &Security)> =
            statuses(evidence).filter_map(|status| Some((&*status.name, status.security.as_ref()?))).collect();
        let has_begun = |node: &Security| {
            node.authenticates || node.encrypts_clients || node.encrypts_peers || !node.secrets.is_empty()
        };
        if nodes.iter().any(|(_, node)| has_begun(node)) {
            self.check_security_gaps(&nodes, evidence);
        } else if !nodes.is_empty() {
            self.add_finding(Level::Note, "the cluster is open: any host that can reach it can read and write", ADVICE);
        }
        let files: BTreeSet<&Vec<String>> = nodes.iter().map(|(_, node)| &node.secrets).collect();
        if files.len() > 1 {
            self.add_finding(
                Level::Warning,
                "the nodes do not all have the same secret file",
                "Copy the newest file to all.",
            );
        } else if files.iter().any(|secrets| secrets.len() > 1) {
            self.add_finding(
                Level::Warning,
                "the rotation of the secret is not finished",
                "Continue with `muster secret rotate`.",
            );
        }
        for (name, node) in nodes {
            let (level, what) = match node.certificate_seconds_left {
                Some(..=0) => (Level::Critical, "has expired".to_owned()),
                Some(left @ ..SOON) => (Level::Warning, format!("expires within {} days", left / DAY + 1)),
                Some(_) | None => continue,
            };
            self.add_finding(
                level,
                format!("the certificate of {name} {what}"),
                "Replace the files of --tls-cert and --tls-key.",
            );
        }
    }

    fn check_security_gaps(&mut self, nodes: &[(&str, &Security)], evidence: &Evidence) {
        let without = |has: fn(&Security) -> bool| -> Vec<&str> {
            nodes.iter().filter(|(_, node)| !has(node)).map(|(name, _)| *name).collect()
        };
        let open_registries = evidence.registries.iter().filter(|view| view.is_open).map(|view| &*view.address);
        for (gap, names) in [
            ("any host can join and read all data", without(|node| node.encrypts_peers)),
            ("clients need no credentials", without(|node| node.authenticates)),
            ("clients may send passwords and values without TLS", without(|node| node.encrypts_clients)),
            ("any host can register fake nodes", open_registries.collect()),
        ] {
            if !names.is_empty() {
                self.add_finding(
                    Level::Warning,
                    format!("the cluster is half secured: {gap} at {}", names.join(", ")),
                    ADVICE,
                );
            }
        }
    }
}
