//! Tracks the control plane's leader from members' announcements. The highest term wins.

use novacron_protocol::{MemberId, Term};

/// The agent's view of the current Raft term and leader.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Leadership {
    term: Term,
    leader: Option<MemberId>,
}

impl Leadership {
    /// Records the Raft term and leader that a control-plane member reported. Returns whether the
    /// known leader changed. If the term is newer and has no leader yet, the old leader is
    /// forgotten.
    pub fn handle_announcement(&mut self, term: Term, leader: Option<MemberId>) -> bool {
        let before = self.leader;
        if term > self.term {
            *self = Self { term, leader };
        } else if term == self.term {
            self.leader = self.leader.or(leader);
        }
        self.leader != before
    }

    pub fn term(&self) -> Term {
        self.term
    }

    pub fn leader(&self) -> Option<MemberId> {
        self.leader
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn highest_term_wins_in_any_order() {
        let mut leadership = Leadership::default();
        let (one, two) = (Some(MemberId(1)), Some(MemberId(2)));
        assert!(leadership.handle_announcement(Term(3), one));
        assert!(!leadership.handle_announcement(Term(2), two), "an old term");
        assert!(
            !leadership.handle_announcement(Term(3), None),
            "a follower that does not know the leader yet"
        );
        assert_eq!(leadership.leader(), one);
        assert!(leadership.handle_announcement(Term(4), None), "an election");
        assert!(leadership.handle_announcement(Term(4), two));
        assert_eq!(leadership.leader(), two);
    }
}
