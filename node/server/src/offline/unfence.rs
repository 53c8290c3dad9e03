//! `muster-node unfence`: undoes a mistaken takeover on one of the nodes that it has fenced.
//!
//! A fenced node has changed nothing but its identity, so it is enough to remove the takeover from there.

use muster_api::escape::shell_quote;
use muster_store::datadir::identity::{Identity, Takeover};
use muster_store::datadir::state::{Command, DirError, DirRefusal};
use muster_store::storage;

use crate::flags::Flags;

/// Removes the takeover from the identity in `--data-dir`, and returns the text for the operator.
///
/// # Errors
/// Fails if the node is running, if the directory holds no node or has been through `rejoin`, or if its identity cannot be read or written.
pub fn run_unfence_command(flags: &Flags) -> Result<String, DirError> {
    let (locked, ..) = Command::Unfence.lock(&flags.data_dir)?;
    let (mut identity, _) = Identity::read(locked.path())?;
    let Some(Takeover { successor, is_accident, .. }) = identity.takeover().cloned() else {
        return Ok(format!("The node in {} is not fenced; nothing was changed.\n", flags.data_dir.display()));
    };
    if identity.takeover().is_some_and(|it| !it.fences(storage::read_cluster_id(locked.path()).ok().flatten())) {
        return Err(DirError::Refused(flags.data_dir.clone(), DirRefusal::HasRejoined));
    }
    identity.clear_takeover()?;
    if is_accident {
        return Ok(format!(
            "Done. This node serves its new cluster again, without the data of cluster {successor}. Keep that cluster's \
             nodes stopped, or they fence this node again. Their data directories still have the old data.\n"
        ));
    }
    let name = shell_quote(identity.cluster_name().unwrap_or(&flags.cluster));
    Ok(format!(
        "Done. This node has forgotten that cluster {successor} replaced its cluster. Run this on each fenced node, and \
         start them.\n\n\
         - The successor: keep all its nodes stopped, or they fence this node again. Their data directories have the \
         writes since the takeover; `muster-node recover --isolated` reads a copy. To reuse a machine, give it an empty \
         directory.\n\
         - The registries: once the old nodes run, delete the successor's record from each registry that has it:\n    \
         muster cluster release-name -r URL --cluster {name} {successor}\n\
         - The archive: if the successor has written to it, this cluster no longer does, and a plain restore may return \
         the successor's data. Keep that archive, and start the nodes with another --archive.\n\
         - The clients: restart them last. A client that has heard of the takeover never returns by itself.\n"
    ))
}
