//! An XML writer that escapes all values, and helpers for navigating parsed XML.

use std::fmt::Write as _;

use roxmltree::{Document, Node};
use xmlparser::{ElementEnd, Token, Tokenizer};

/// Several times the depth of any document that libvirt writes, except for long backing chains.
const DEPTH_MAX: usize = 64;

/// Writes indented XML. Tag and attribute names must be valid in XML; all values are escaped.
#[derive(Debug, Default)]
pub(super) struct XmlWriter {
    text: String,
    depth: usize,
}

/// Attribute names and values.
pub(super) type Attributes<'a> = &'a [(&'static str, &'a str)];

impl XmlWriter {
    pub(super) fn open(&mut self, tag: &str, attributes: Attributes<'_>) {
        self.line(tag, attributes, ">");
        self.depth += 1;
    }

    pub(super) fn close(&mut self, tag: &str) {
        self.depth -= 1;
        let width = self.depth * 2;
        writeln!(self.text, "{:width$}</{tag}>", "").expect("writing to a String does not fail");
    }

    pub(super) fn empty(&mut self, tag: &str, attributes: Attributes<'_>) {
        self.line(tag, attributes, "/>");
    }

    pub(super) fn leaf(&mut self, tag: &str, attributes: Attributes<'_>, text: &str) {
        self.line(tag, attributes, &format!(">{}</{tag}>", escape(text)));
    }

    /// Appends what `write` writes, unless it fails.
    pub(super) fn attempt<E>(
        &mut self,
        write: impl FnOnce(&mut Self) -> Result<(), E>,
    ) -> Result<(), E> {
        let mut part = Self { text: String::new(), depth: self.depth };
        write(&mut part).map(|()| self.text += &part.text)
    }

    pub(super) fn into_text(self) -> String {
        self.text
    }

    fn line(&mut self, tag: &str, attributes: Attributes<'_>, end: &str) {
        let width = self.depth * 2;
        let mut line = format!("{:width$}<{tag}", "");
        for (name, value) in attributes {
            line.push_str(&format!(" {name}='{}'", escape(value)));
        }
        self.text.push_str(&line);
        self.text.push_str(end);
        self.text.push('\n');
    }
}

/// Parses XML from another host. The depth is checked first, because the parser and its users recurse.
pub(super) fn parse_untrusted(xml: &str) -> Result<Document<'_>, String> {
    let mut depth = 0_usize;
    for token in Tokenizer::from(xml) {
        match token.map_err(|error| error.to_string())? {
            Token::ElementEnd { end: ElementEnd::Open, .. } => depth += 1,
            Token::ElementEnd { end: ElementEnd::Close(..), .. } => depth = depth.saturating_sub(1),
            _ => {}
        }
        if depth > DEPTH_MAX {
            return Err("it is nested too deeply".to_owned());
        }
    }
    Document::parse(xml).map_err(|error| error.to_string())
}

/// Returns the child elements of `node`.
pub(crate) fn elements<'a, 'input>(
    node: Node<'a, 'input>,
) -> impl Iterator<Item = Node<'a, 'input>> {
    node.children().filter(Node::is_element)
}

/// Returns the first child element named `tag`.
pub(crate) fn element<'a, 'input>(node: Node<'a, 'input>, tag: &str) -> Option<Node<'a, 'input>> {
    elements(node).find(|child| child.tag_name().name() == tag)
}

/// Escapes text for element content or attributes. Characters that are invalid in XML 1.0 become
/// U+FFFD.
pub(crate) fn escape(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for c in text.chars() {
        match c {
            '&' => out.push_str("&amp;"),
            '<' => out.push_str("&lt;"),
            '>' => out.push_str("&gt;"),
            '\'' => out.push_str("&apos;"),
            '"' => out.push_str("&quot;"),
            '\t' | '\n' | '\r' => {
                write!(out, "&#{};", c as u32).expect("writing to a String does not fail");
            }
            '\0'..='\x1f' | '\u{fffe}' | '\u{ffff}' => out.push('\u{fffd}'),
            _ => out.push(c),
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hostile_text_stays_text() {
        let hostile = "'\"/><evil a='&amp;\u{0}\u{b}\n]]>--";
        let mut xml = XmlWriter::default();
        xml.open("a", &[("b", hostile)]);
        xml.leaf("c", &[("d", hostile)], hostile);
        xml.empty("e", &[("f", hostile), ("g", "1")]);
        xml.close("a");
        let text = "&apos;&quot;/&gt;&lt;evil a=&apos;&amp;amp;\u{fffd}\u{fffd}&#10;]]&gt;--";
        let expected =
            format!("<a b='{text}'>\n  <c d='{text}'>{text}</c>\n  <e f='{text}' g='1'/>\n</a>\n");
        assert_eq!(xml.into_text(), expected);
    }
}
