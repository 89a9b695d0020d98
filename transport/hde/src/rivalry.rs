//! Finds the contents on which stronger levels only do harm.
//!
//! zstd 1 takes long matches alone. Where short ones are chance, as in texts full of ids, it comes out an eighth smaller than
//! the levels from 2 to 15. No estimate would show that, for they are learnt from what is sent. So now and then, while the link
//! has enough to do, a block is coded a second time by a rival, only to be compared.

use crate::choice::Choice;

/// See the module.
#[derive(Debug, Clone, Default)]
pub(crate) struct Rivalry {
    /// Comparisons in a row that [`PLAIN`] has won.
    wins: u32,
    /// Content so far at the last one.
    compared_at_bytes: u64,
}

const PLAIN: Choice = Choice::Zstd(1);
/// Stands for the stronger levels while they are not used.
const STRONG: Choice = Choice::Zstd(6);
/// One may be a single file of a disk, and is not worth what a stream knows of those before.
const WINS_MIN: u32 = 2;
/// Content between two comparisons doubles from the one to the other, and again after a first win.
const APART_BYTES_MIN: u64 = 512 << 10;
const APART_BYTES_MAX: u64 = 8 << 20;

impl Rivalry {
    /// Whether `choice` is of use after so much content. What there was no time to look at again is forgotten.
    pub(crate) fn allows(&self, choice: Choice, content_bytes: u64) -> bool {
        let is_stale = content_bytes > self.compared_at_bytes + 2 * APART_BYTES_MAX;
        choice <= PLAIN || self.wins < WINS_MIN || is_stale
    }

    /// What else to code a block with that `choice` codes after so much content, if that is due.
    pub(crate) fn rival(&self, choice: Choice, content_bytes: u64) -> Option<Choice> {
        let apart = match self.wins {
            0 => self.compared_at_bytes.max(APART_BYTES_MIN),
            wins => APART_BYTES_MIN.saturating_mul(2_u64.saturating_pow(wins - 1)),
        };
        let rival = match choice {
            PLAIN if self.wins >= WINS_MIN => Some(STRONG),
            _ => (choice > PLAIN).then_some(PLAIN),
        };
        rival.filter(|_| content_bytes >= self.compared_at_bytes + apart.min(APART_BYTES_MAX))
    }

    /// A block after so much content came to these bytes with either choice.
    pub(crate) fn handle_compared(&mut self, content_bytes: u64, coded: [(Choice, usize); 2]) {
        let smaller = coded.into_iter().min_by_key(|(_, len)| *len);
        let has_won = smaller.is_some_and(|(choice, _)| choice == PLAIN);
        self.wins = if has_won { self.wins.saturating_add(1) } else { 0 };
        self.compared_at_bytes = content_bytes;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn stronger_levels_are_out_when_they_have_lost_twice_until_they_win_or_nobody_looks() {
        let (mut rivalry, nine) = (Rivalry::default(), Choice::Zstd(9));
        assert_eq!([0, MIB].map(|at| rivalry.rival(nine, at)), [None, Some(PLAIN)]);
        assert_eq!(rivalry.rival(PLAIN, MIB), None, "the link leaves no time for more");
        for at in [MIB, 2 * MIB] {
            assert!(rivalry.allows(nine, at));
            rivalry.handle_compared(at, [(nine, 35), (PLAIN, 31)]);
        }
        assert_eq!([3, 30].map(|mib| rivalry.allows(nine, mib * MIB)), [false, true]);
        assert_eq!(rivalry.rival(PLAIN, 3 * MIB), Some(STRONG));
        rivalry.handle_compared(3 * MIB, [(PLAIN, 400), (STRONG, 340)]);
        assert!(rivalry.allows(nine, 3 * MIB));
    }
}
