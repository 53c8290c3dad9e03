//! Compares the views of the members.

use std::collections::{BTreeMap, BTreeSet};

use uuid::Uuid;

use super::{Sim, Watch};
use crate::swim::{HlcTimestamp, MemberState};

impl<W: Watch> Sim<W> {
    /// Checks that the running members see exactly each other as alive, with the same timestamps.
    ///
    /// # Errors
    /// The first difference.
    pub fn agree(&self) -> Result<(), String> {
        let hosts = self.up();
        let live: BTreeMap<Uuid, HlcTimestamp> =
            hosts.iter().map(|host| (self.host(*host).id, self.host(*host).timestamp())).collect();
        for host in &hosts {
            let Some(swim) = &self.host(*host).swim else { continue };
            let seen: BTreeMap<Uuid, HlcTimestamp> = swim
                .members()
                .into_iter()
                .filter(|member| member.state == MemberState::Alive)
                .map(|member| (member.id, member.incarnation))
                .collect();
            if seen != live {
                let more: Vec<_> = seen.iter().filter(|(id, timestamp)| live.get(id) != Some(timestamp)).collect();
                let less: Vec<_> = live.iter().filter(|(id, timestamp)| seen.get(id) != Some(timestamp)).collect();
                return Err(format!("host {host} wrongly sees as alive {more:?}, and does not see {less:?}"));
            }
        }
        Ok(())
    }

    /// The number of different replicated states.
    #[must_use]
    pub fn different_states(&self) -> usize {
        let swims = self.hosts().filter_map(|host| host.swim.as_ref());
        swims.map(|swim| format!("{:?}", swim.state())).collect::<BTreeSet<_>>().len()
    }
}
