//! Compares the views of the members.

use std::collections::{BTreeMap, BTreeSet};

use uuid::Uuid;

use super::{Sim, SimObserver};
use crate::swim::{HlcTimestamp, MemberState};

impl<W: SimObserver> Sim<W> {
    /// Checks that every running member sees exactly the running members as alive, each with its current timestamp.
    ///
    /// # Errors
    /// A description of the first member whose view is wrong.
    pub fn check_views_agree(&self) -> Result<(), String> {
        let hosts = self.running_hosts();
        let live: BTreeMap<Uuid, HlcTimestamp> =
            hosts.iter().map(|host| (self.host(*host).id, self.host(*host).incarnation_timestamp())).collect();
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
                return Err(format!("host {host} has a wrong view: unexpected {more:?}, missing {less:?}"));
            }
        }
        Ok(())
    }

    /// Returns how many distinct versions of the replicated data the running members have.
    #[must_use]
    pub fn count_distinct_states(&self) -> usize {
        let swims = self.hosts().filter_map(|host| host.swim.as_ref());
        swims.map(|swim| format!("{:?}", swim.state())).collect::<BTreeSet<_>>().len()
    }
}
