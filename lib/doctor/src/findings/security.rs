//! Findings about half-secured clusters, unfinished key rotations, and certificates that expire.

use std::collections::BTreeMap;

use muster_api::cluster::Security;

use super::{Code, Evidence, Level, Report, node_statuses};
use crate::OldProfiles;
use crate::words::format_count;

const DAY: i64 = 24 * 3_600;
/// A certificate that expires within this many seconds causes a warning. Automatic renewal usually happens a month
/// before the expiry, so by this point it has probably failed.
const EXPIRY_WARNING_SECONDS: i64 = 14 * DAY;
const ADVICE: &str = "One secret secures all ports: see docs/operations/secret.md.";

impl Report<'_> {
    pub(super) fn check_security(&mut self, evidence: &Evidence) {
        let nodes: Vec<(&str, &Security)> =
            node_statuses(evidence).map(|status| (&*status.name, &status.security)).collect();
        let has_begun = |node: &Security| {
            node.authenticates || node.encrypts_clients || node.encrypts_peers || !node.secrets.is_empty()
        };
        if nodes.iter().any(|(_, node)| has_begun(node)) {
            self.check_security_gaps(&nodes, evidence);
        } else if !nodes.is_empty() {
            self.add(
                Code::OPEN_CLUSTER
                    .note("the cluster is open: any host in its allowed networks can read and write", ADVICE),
            );
        }
        self.check_rotation(&nodes, &OldProfiles::from_statuses(node_statuses(evidence)));
        if nodes.iter().any(|(_, node)| node.defines_operator_role) {
            self.add(Code::OPERATOR_ROLE_DEFINED.note(
                "this cluster has an ordinary role named operator, so the built-in role of that name is unavailable",
                "To use the built-in role, move the permissions to another role, run `muster role del operator`, and \
                 grant operator again.",
            ));
        }
        for (name, node) in nodes {
            if let Some(error) = &node.reload_error {
                self.add(
                    Code::RELOAD_FAILED
                        .warning(
                            format!("{name} cannot reload its keys: {error}"),
                            "Repair the file. The node keeps its current keys, but cannot restart until then.",
                        )
                        .about(name),
                );
            }
            let (level, what) = match node.certificate_seconds_left {
                Some(..=0) => (Level::Critical, "has expired".to_owned()),
                Some(left @ ..EXPIRY_WARNING_SECONDS) => (
                    Level::Warning,
                    format!("expires within {}", format_count((left / DAY + 1) as usize, "day", "days")),
                ),
                Some(_) | None => continue,
            };
            self.add(
                Code::CERTIFICATE_EXPIRY
                    .at(
                        level,
                        format!("the certificate of {name} {what}"),
                        "Replace the files of --tls-cert and --tls-key.",
                    )
                    .about(name),
            );
        }
    }

    /// Reports how far each node is in a rotation of the secret.
    fn check_rotation(&mut self, nodes: &[(&str, &Security)], old: &OldProfiles<'_>) {
        let mut nodes_by_secrets: BTreeMap<&[String], Vec<&str>> = BTreeMap::new();
        for (name, node) in nodes {
            nodes_by_secrets.entry(&node.secrets).or_default().push(name);
        }
        if nodes_by_secrets.len() > 1 {
            let groups: Vec<String> = nodes_by_secrets
                .iter()
                .map(|(secrets, names)| format!("[{}] at {}", secrets.join(", "), names.join(", ")))
                .collect();
            self.add(Code::ROTATION_UNFINISHED.warning(
                format!("the nodes do not all have the same secret file: {}", groups.join("; ")),
                "Copy the newest secret file to all nodes.",
            ));
        } else if nodes_by_secrets.keys().any(|secrets| secrets.len() > 1) {
            let mut what = "the rotation of the secret is not finished".to_owned();
            let mut advice = "Continue with `muster secret rotate`.".to_owned();
            let users = Vec::from_iter(old.connected.union(&old.last_seen).map(|user| format!("{user:?}")));
            if !users.is_empty() {
                what += &format!(", and these users still have old profiles: {}", users.join(", "));
                advice.insert_str(0, "Replace them with `muster user profile`. ");
            }
            self.add(Code::ROTATION_UNFINISHED.warning(what, advice));
        }
    }

    fn check_security_gaps(&mut self, nodes: &[(&str, &Security)], evidence: &Evidence) {
        let without = |has: fn(&Security) -> bool| -> Vec<&str> {
            nodes.iter().filter(|(_, node)| !has(node)).map(|(name, _)| *name).collect()
        };
        let open_registries = evidence.registries.iter().filter(|view| view.is_open).map(|view| &*view.address);
        for (gap, names) in [
            ("any host in the allowed networks can join and read all data", without(|node| node.encrypts_peers)),
            ("clients need no credentials", without(|node| node.authenticates)),
            ("clients may send passwords and values without TLS", without(|node| node.encrypts_clients)),
            ("any host in the allowed networks can register fake nodes", open_registries.collect()),
        ] {
            if !names.is_empty() {
                self.add(
                    Code::HALF_SECURED
                        .warning(format!("the cluster is half secured: {gap} at {}", names.join(", ")), ADVICE)
                        .about(names.join(", ")),
                );
            }
        }
    }
}
