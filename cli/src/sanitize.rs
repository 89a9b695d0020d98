//! Escapes control characters in untrusted text before it reaches a terminal.
//!
//! Console output and error messages can contain escape sequences that change the terminal's title,
//! overwrite earlier output or inject input.

use std::fmt::Write as _;

/// Replaces line breaks and tabs with spaces, and escapes other control characters.
pub(crate) fn one_line(text: &str) -> String {
    let spaced = text.replace("\r\n", " ").replace(['\n', '\r', '\t'], " ");
    escape(&spaced, |_| false)
}

/// Sanitizes console output. Keeps line breaks and tabs, and escapes every other control
/// character as `\xNN` or `\u{NNNN}`.
pub(crate) fn lines(text: &str) -> String {
    escape(text, |c| matches!(c, '\n' | '\r' | '\t'))
}

fn escape(text: &str, keep: impl Fn(char) -> bool) -> String {
    let mut safe = String::with_capacity(text.len());
    for c in text.chars() {
        match c {
            c if keep(c) => safe.push(c),
            c if c.is_ascii_control() => {
                let _ = write!(safe, "\\x{:02x}", u32::from(c));
            }
            c if c.is_control() || is_bidi(c) => {
                let _ = write!(safe, "\\u{{{:x}}}", u32::from(c));
            }
            c => safe.push(c),
        }
    }
    safe
}

/// Whether `c` is a Unicode bidirectional control, which can disguise text by reordering it.
fn is_bidi(c: char) -> bool {
    matches!(c, '\u{200e}' | '\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escape_sequences_are_shown_and_not_obeyed() {
        let hostile = "ok\x1b[2Jgone\x1b]52;c;cm0gLXJm\x07\r\n\tnext\u{9b}31m";
        assert_eq!(lines(hostile), "ok\\x1b[2Jgone\\x1b]52;c;cm0gLXJm\\x07\r\n\tnext\\u{9b}31m");
        assert_eq!(one_line("a\r\nb\tc\u{202e}d\x7f"), "a b c\\u{202e}d\\x7f");
    }
}
