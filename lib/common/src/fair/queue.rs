//! Start-time fair queuing (Goyal, Vin and Cheng, 1996).
//!
//! Each client has a tag, which advances by the cost of its work. The client with the lowest tag goes next. A client
//! that was idle starts at the queue's virtual time, so it goes ahead of a backlog, but cannot save up credit.
//!
//! - The items of one client keep their order.
//! - Work that kept nobody waiting is not held against its client.
//! - Apart from the clients with items, at most [`MAX_IDLE_CLIENTS`] are remembered for long.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::ClientId;

/// How many clients without items keep their tags. Beyond that, their debts are forgiven.
const MAX_IDLE_CLIENTS: usize = 1_024;
/// The largest buffer that a client without items keeps, in items.
const MAX_IDLE_CAPACITY: usize = 4;

/// A queue that serves all waiting clients the same cost. The caller chooses the unit of cost, and limits the length.
#[derive(Debug)]
pub struct FairQueue<T> {
    flows: BTreeMap<ClientId, Flow<T>>,
    /// The clients that have items, by their tags.
    order: BTreeSet<(u128, ClientId)>,
    virtual_time: u128,
    len: usize,
    cost: u64,
}

#[derive(Debug)]
struct Flow<T> {
    tag: u128,
    items: VecDeque<(u64, T)>,
    /// The total cost of `items`.
    cost: u64,
}

impl<T> FairQueue<T> {
    /// Returns the number of items.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Returns whether no item waits.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns the total cost of the items.
    pub fn cost(&self) -> u64 {
        self.cost
    }

    /// Appends an item. Its client is charged `cost` when the item is popped.
    pub fn push(&mut self, client: ClientId, cost: u64, item: T) {
        self.update_flow(client, |flow| {
            flow.cost += cost;
            flow.items.push_back((cost, item));
        });
    }

    /// Returns the item that [`Self::pop`] would remove.
    pub fn peek(&self) -> Option<&T> {
        let (_, client) = self.order.first()?;
        self.flows.get(client)?.items.front().map(|(_, item)| item)
    }

    /// Removes the oldest item of the client that has been served least.
    pub fn pop(&mut self) -> Option<T> {
        let (tag, client) = *self.order.first()?;
        self.virtual_time = self.virtual_time.max(tag);
        let (cost, item) = self.update_flow(client, |flow| {
            let (cost, item) = flow.items.pop_front()?;
            flow.cost -= cost;
            flow.tag += u128::from(cost);
            Some((cost, item))
        })?;
        self.advance_virtual_time(cost);
        Some(item)
    }

    /// Charges a cost that is known only after the work is done.
    pub fn charge(&mut self, client: ClientId, cost: u64) {
        if !self.is_empty() {
            self.update_flow(client, |flow| flow.tag += u128::from(cost));
            self.advance_virtual_time(cost);
        }
    }

    /// Removes the newest item of the client with the most queued cost. Use it when the queue is full.
    pub fn evict(&mut self) -> Option<T> {
        let (&client, _) = self.flows.iter().max_by_key(|(_, flow)| (flow.cost, flow.items.len()))?;
        self.update_flow(client, |flow| {
            let (cost, item) = flow.items.pop_back()?;
            flow.cost -= cost;
            Some(item)
        })
    }

    /// Removes the items for which `keep` returns false, without charging for them.
    pub fn retain(&mut self, keep: impl Fn(&T) -> bool) {
        for (_, client) in self.order.clone() {
            self.update_flow(client, |flow| {
                flow.items.retain(|(_, item)| keep(item));
                flow.cost = flow.items.iter().map(|(cost, _)| cost).sum();
            });
        }
    }

    /// Adds the share of `cost` that one more client would have got. Without this, an endless stream of new clients
    /// could starve those that have been served once.
    fn advance_virtual_time(&mut self, cost: u64) {
        self.virtual_time += u128::from(cost.div_ceil(self.order.len() as u64 + 1));
    }

    /// Changes a client's flow, and keeps the order and the totals in step.
    fn update_flow<R>(&mut self, client: ClientId, change: impl FnOnce(&mut Flow<T>) -> R) -> R {
        if self.flows.len() - self.order.len() >= MAX_IDLE_CLIENTS {
            self.flows.retain(|_, flow| !flow.items.is_empty());
        }
        let flow = self.flows.entry(client).or_insert_with(|| Flow { tag: 0, items: VecDeque::new(), cost: 0 });
        let position = |flow: &Flow<T>| (!flow.items.is_empty()).then_some((flow.tag, client));
        let before = position(flow);
        if before.is_none() {
            flow.tag = flow.tag.max(self.virtual_time);
        }
        self.len -= flow.items.len();
        self.cost -= flow.cost;
        let result = change(flow);
        self.len += flow.items.len();
        self.cost += flow.cost;
        // Keep a small buffer, because most clients have one item after another.
        if flow.items.is_empty() && flow.items.capacity() > MAX_IDLE_CAPACITY {
            flow.items = VecDeque::new();
        }
        if position(flow) != before {
            if let Some(before) = before {
                self.order.remove(&before);
            }
            self.order.extend(position(flow));
        }
        result
    }
}

impl<T> Default for FairQueue<T> {
    fn default() -> Self {
        Self { flows: BTreeMap::new(), order: BTreeSet::new(), virtual_time: 0, len: 0, cost: 0 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Pushes each letter as an item of the client with that name.
    fn push(queue: &mut FairQueue<char>, letters: &str, cost: u64) {
        letters.chars().for_each(|letter| queue.push(ClientId::User(letter.into()), cost, letter));
    }

    fn pop(queue: &mut FairQueue<char>, count: usize) -> String {
        (0..count).filter_map(|_| queue.pop()).collect()
    }

    #[test]
    fn clients_share_by_cost() {
        let mut queue = FairQueue::default();
        push(&mut queue, "aaaa", 300);
        push(&mut queue, "bbbbbb", 100);
        assert_eq!(pop(&mut queue, 20), "abbbabbbaa");
        assert_eq!((queue.len(), queue.cost()), (0, 0));
    }

    #[test]
    fn a_new_client_goes_first_but_has_no_credit() {
        let mut queue = FairQueue::default();
        push(&mut queue, &"a".repeat(100), 100);
        pop(&mut queue, 50);
        push(&mut queue, "bbbbbb", 100);
        assert_eq!(pop(&mut queue, 4), "baba");
        queue.charge(ClientId::User('a'.into()), 200);
        assert_eq!(pop(&mut queue, 4), "bbba");
    }

    #[test]
    fn the_client_with_the_most_queued_work_is_evicted() {
        let mut queue = FairQueue::default();
        push(&mut queue, "aa", 400);
        push(&mut queue, "bbbbb", 100);
        assert_eq!([queue.evict(), queue.evict()], [Some('a'), Some('b')]);
    }

    #[test]
    fn endless_new_clients_starve_nobody_and_are_forgotten() {
        let mut queue = FairQueue::default();
        push(&mut queue, "aaaaa", 100);
        let mut served = String::new();
        for id in 0..5_000 {
            queue.push(ClientId::Node(id), 100, '-');
            served.extend(queue.pop());
            assert!(queue.flows.len() <= queue.len() + MAX_IDLE_CLIENTS);
        }
        assert_eq!(served[..100].matches('a').count(), 5);
    }
}
