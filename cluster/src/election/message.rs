//! The messages between election state machines, and their encoding.
//!
//! All numbers are little-endian. No message is longer than [`Message::MAX_LEN`].
//!
//! | offset | bytes | field |
//! |---|---|---|
//! | 0 | 1 | version of this table: 1 |
//! | 1 | 1 | kind: 1 election, 2 answer, 3 victory |
//! | 2 | 8 | term |
//! | 10 | 36 | rank: log's last term (8), log's last index (8), priority (4), id (16) |
//! | 46 | 8 | election and answer only: round |
//! | 54 | 1 | answer only: stance: 0 contends, 1 abstains, 2 follows |
//! | 55 | 24 | answer that follows only: leader's id (16), leader's term (8) |
//!
//! The messages are neither encrypted nor signed. The transport identifies the sender, and the state machine ignores a
//! message whose rank carries another id.

use uuid::Uuid;

use super::rank::{LastLogPosition, Rank};

/// The highest term that is accepted from a peer. Without this limit, a corrupt message could raise the term so high
/// that it would overflow.
pub const MAX_TERM: u64 = 1 << 62;

const VERSION: u8 = 1;
const ELECTION: u8 = 1;
const ANSWER: u8 = 2;
const VICTORY: u8 = 3;

const CONTENDS: u8 = 0;
const ABSTAINS: u8 = 1;
const FOLLOWS: u8 = 2;

/// What a peer intends to do in the election, as reported in its `Answer` message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stance {
    /// The peer has no leader and will campaign itself. The asking node waits for the peer if the peer ranks higher.
    Contends,
    /// The peer has no leader but will not campaign, for example because it cannot reach a quorum.
    Abstains,
    /// The peer follows a leader, or is the leader itself.
    Follows {
        /// The leader.
        leader: Uuid,
        /// The leader's term.
        term: u64,
    },
}

/// A message between two election state machines. `rank` is always the sender's rank.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Message {
    /// The sender has no leader and asks which peers outrank it.
    Election {
        /// Identifies this round of `Election` messages, so that late answers to an earlier round are ignored.
        round: u64,
        /// The term of the sender's last leader. For information only.
        term: u64,
        /// The sender's rank.
        rank: Rank,
    },
    /// The reply to [`Message::Election`]. Unlike in the classic bully algorithm, lower-ranked peers reply too.
    Answer {
        /// The `round` of the `Election` message that is being answered.
        round: u64,
        /// The term of the sender's last leader. For information only.
        term: u64,
        /// The sender's rank.
        rank: Rank,
        /// What the sender intends to do.
        stance: Stance,
    },
    /// The sender has won a vote and is now the leader.
    Victory {
        /// The term that was won.
        term: u64,
        /// The leader's rank.
        rank: Rank,
    },
}

/// The reason why an election message failed to decode.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// The bytes end before the message does.
    #[error("the message is truncated")]
    Truncated,
    /// Extra bytes follow the end of the message.
    #[error("the message has trailing bytes")]
    Trailing,
    /// This build does not know the version.
    #[error("unknown election message version {0}")]
    UnknownVersion(u8),
    /// This build does not know the kind.
    #[error("unknown election message kind {0}")]
    UnknownKind(u8),
    /// The [`Stance`] field has an unknown value.
    #[error("invalid election reply: its `stance` field has the unknown value {0}")]
    UnknownStance(u8),
    /// A term above [`MAX_TERM`].
    #[error("term {0} is too high: the maximum is {MAX_TERM}")]
    TermTooHigh(u64),
}

impl Message {
    /// The length of the longest message, in bytes.
    pub const MAX_LEN: usize = 79;

    /// The id of the sender.
    pub fn sender(&self) -> Uuid {
        self.rank().id
    }

    /// The sender's rank.
    pub fn rank(&self) -> Rank {
        match *self {
            Self::Election { rank, .. } | Self::Answer { rank, .. } | Self::Victory { rank, .. } => rank,
        }
    }

    /// Encodes the message in the format that the module documentation describes.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(Self::MAX_LEN);
        let (kind, term, rank) = match *self {
            Self::Election { term, rank, .. } => (ELECTION, term, rank),
            Self::Answer { term, rank, .. } => (ANSWER, term, rank),
            Self::Victory { term, rank } => (VICTORY, term, rank),
        };
        out.extend([VERSION, kind]);
        out.extend(term.to_le_bytes());
        out.extend(rank.last_log.term.to_le_bytes());
        out.extend(rank.last_log.index.to_le_bytes());
        out.extend(rank.priority.to_le_bytes());
        out.extend(rank.id.as_bytes());
        match *self {
            Self::Election { round, .. } => out.extend(round.to_le_bytes()),
            Self::Answer { round, stance, .. } => {
                out.extend(round.to_le_bytes());
                match stance {
                    Stance::Contends => out.push(CONTENDS),
                    Stance::Abstains => out.push(ABSTAINS),
                    Stance::Follows { leader, term } => {
                        out.push(FOLLOWS);
                        out.extend(leader.as_bytes());
                        out.extend(term.to_le_bytes());
                    }
                }
            }
            Self::Victory { .. } => {}
        }
        out
    }

    /// Decodes a message that fills `bytes` exactly.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let mut input = Reader { rest: bytes };
        let version = input.read_u8()?;
        if version != VERSION {
            return Err(DecodeError::UnknownVersion(version));
        }
        let kind = input.read_u8()?;
        if !(ELECTION..=VICTORY).contains(&kind) {
            return Err(DecodeError::UnknownKind(kind));
        }
        let term = input.read_term()?;
        let rank = input.read_rank()?;
        let message = match kind {
            ELECTION => Self::Election { round: input.read_u64()?, term, rank },
            ANSWER => Self::Answer { round: input.read_u64()?, term, rank, stance: input.read_stance()? },
            _ => Self::Victory { term, rank },
        };
        if input.rest.is_empty() { Ok(message) } else { Err(DecodeError::Trailing) }
    }
}

/// Reads fields from the front of a slice.
struct Reader<'a> {
    rest: &'a [u8],
}

impl Reader<'_> {
    fn read_array<const N: usize>(&mut self) -> Result<[u8; N], DecodeError> {
        let (head, rest) = self.rest.split_first_chunk::<N>().ok_or(DecodeError::Truncated)?;
        self.rest = rest;
        Ok(*head)
    }

    fn read_u8(&mut self) -> Result<u8, DecodeError> {
        self.read_array::<1>().map(|[byte]| byte)
    }

    fn read_u64(&mut self) -> Result<u64, DecodeError> {
        self.read_array().map(u64::from_le_bytes)
    }

    fn read_term(&mut self) -> Result<u64, DecodeError> {
        let term = self.read_u64()?;
        if term > MAX_TERM { Err(DecodeError::TermTooHigh(term)) } else { Ok(term) }
    }

    fn read_rank(&mut self) -> Result<Rank, DecodeError> {
        let freshness = LastLogPosition { term: self.read_term()?, index: self.read_u64()? };
        let priority = i32::from_le_bytes(self.read_array()?);
        Ok(Rank { last_log: freshness, priority, id: Uuid::from_bytes(self.read_array()?) })
    }

    fn read_stance(&mut self) -> Result<Stance, DecodeError> {
        match self.read_u8()? {
            CONTENDS => Ok(Stance::Contends),
            ABSTAINS => Ok(Stance::Abstains),
            FOLLOWS => Ok(Stance::Follows { leader: Uuid::from_bytes(self.read_array()?), term: self.read_term()? }),
            other => Err(DecodeError::UnknownStance(other)),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn ranks() -> impl Strategy<Value = Rank> {
        (0..=MAX_TERM, any::<u64>(), any::<i32>(), any::<u128>()).prop_map(|(term, index, priority, id)| Rank {
            last_log: LastLogPosition { term, index },
            priority,
            id: Uuid::from_u128(id),
        })
    }

    fn messages() -> impl Strategy<Value = Message> {
        let stances = prop_oneof![
            Just(Stance::Contends),
            Just(Stance::Abstains),
            (any::<u128>(), 0..=MAX_TERM)
                .prop_map(|(leader, term)| Stance::Follows { leader: Uuid::from_u128(leader), term }),
        ];
        prop_oneof![
            (any::<u64>(), 0..=MAX_TERM, ranks()).prop_map(|(round, term, rank)| Message::Election {
                round,
                term,
                rank
            }),
            (any::<u64>(), 0..=MAX_TERM, ranks(), stances).prop_map(|(round, term, rank, stance)| Message::Answer {
                round,
                term,
                rank,
                stance
            }),
            (0..=MAX_TERM, ranks()).prop_map(|(term, rank)| Message::Victory { term, rank }),
        ]
    }

    proptest! {
        #[test]
        fn messages_round_trip_and_truncated_ones_are_refused(message in messages()) {
            let bytes = message.encode();
            prop_assert!(bytes.len() <= Message::MAX_LEN);
            prop_assert_eq!(Message::decode(&bytes), Ok(message));
            for cut in 0..bytes.len() {
                prop_assert_eq!(Message::decode(&bytes[..cut]), Err(DecodeError::Truncated));
            }
            let mut longer = bytes;
            longer.push(0);
            prop_assert_eq!(Message::decode(&longer), Err(DecodeError::Trailing));
        }

        #[test]
        fn arbitrary_bytes_never_panic(mut bytes in proptest::collection::vec(any::<u8>(), 0..100), kind in 0_u8..6) {
            let _ = Message::decode(&bytes);
            if bytes.len() > 1 {
                bytes[0] = VERSION;
                bytes[1] = kind;
                let _ = Message::decode(&bytes);
            }
        }
    }

    #[test]
    fn the_encoding_matches_the_table() {
        let rank = Rank { last_log: LastLogPosition { term: 2, index: 3 }, priority: -1, id: Uuid::from_u128(7) };
        let bytes = Message::Victory { term: 5, rank }.encode();
        assert_eq!(bytes.len(), 46);
        assert_eq!(bytes[..10], [1, 3, 5, 0, 0, 0, 0, 0, 0, 0]);
        assert_eq!(bytes[26..30], [0xff; 4]);
        assert_eq!(bytes[45], 7);
    }

    #[test]
    fn an_absurd_term_is_refused() {
        let bytes = Message::Victory { term: u64::MAX, rank: Rank::with_empty_log(Uuid::nil()) }.encode();
        assert_eq!(Message::decode(&bytes), Err(DecodeError::TermTooHigh(u64::MAX)));
    }

    #[test]
    fn election_messages_keep_their_layout() {
        let rank =
            Rank { last_log: LastLogPosition { term: 3, index: 4 }, priority: 5, id: Uuid::from_bytes([0xaa; 16]) };
        let answer = |stance| Message::Answer { round: 1, term: 2, rank, stance };
        let mut section = muster_test_support::formats::Section::new("Messages of the election");
        for message in [
            Message::Election { round: 1, term: 2, rank },
            answer(Stance::Contends),
            answer(Stance::Abstains),
            answer(Stance::Follows { leader: Uuid::from_bytes([0xbb; 16]), term: 6 }),
            Message::Victory { term: 2, rank },
        ] {
            // A new variant needs a sample above, and does not compile until it has a label here.
            let label = match message {
                Message::Election { .. } => "Election",
                Message::Answer { stance: Stance::Contends, .. } => "Answer, Contends",
                Message::Answer { stance: Stance::Abstains, .. } => "Answer, Abstains",
                Message::Answer { stance: Stance::Follows { .. }, .. } => "Answer, Follows",
                Message::Victory { .. } => "Victory",
            };
            section.bytes(label, message.encode());
        }
        section.assert_reviewed();
    }
}
