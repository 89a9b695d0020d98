//! Checks relative links in Markdown files.

use std::path::Path;

use crate::Violation;

/// Finds inline links in the page at `path` whose target file or heading does not exist.
///
/// `read` returns the text of a file, or `None` if it does not exist. External URLs are skipped.
pub fn broken_links(
    path: &str,
    text: &str,
    read: impl Fn(&Path) -> Option<String>,
) -> Vec<Violation> {
    let resolves = |link: &str| {
        let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
        let target = match file {
            "" => Some(text.to_owned()),
            file => read(&Path::new(path).with_file_name(file)),
        };
        target.is_some_and(|target| anchor.is_empty() || anchors(&target).any(|it| it == anchor))
    };
    let mut found = Vec::new();
    for (line, content) in prose_lines(text) {
        for (link, _) in content.split("](").skip(1).filter_map(|rest| rest.split_once(')')) {
            if !link.contains("://") && !resolves(link) {
                let rule = format!("broken link to {link}");
                found.push(Violation { path: path.to_owned(), line, rule });
            }
        }
    }
    found
}

/// Returns the anchors that GitHub generates for the headings in `text`.
fn anchors(text: &str) -> impl Iterator<Item = String> {
    prose_lines(text).filter(|(_, line)| line.starts_with('#')).map(|(_, heading)| {
        let title = heading.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
        title.chars().filter(|c| c.is_alphanumeric() || "-_".contains(*c)).collect()
    })
}

/// Returns the lines outside fenced code blocks, numbered from 1.
fn prose_lines(text: &str) -> impl Iterator<Item = (usize, &str)> {
    let mut in_code = false;
    (1..).zip(text.lines()).filter(move |(_, line)| {
        in_code ^= line.trim_start().starts_with("```");
        !in_code
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_files_and_headings_are_reported() {
        let read = |path: &Path| {
            let text = "## A host's disk\n```\n# comment\n```";
            (path == Path::new("docs/b.md")).then(|| text.to_owned())
        };
        let page = "# Top\n\
            [a](#top) [b](b.md#a-hosts-disk) [c](https://example.org)\n\
            [d](missing.md)\n\
            [e](b.md#comment)\n\
            ```\n[f](ignored.md)\n```";
        let found = broken_links("docs/a.md", page, read);
        assert_eq!(found.iter().map(|it| it.line).collect::<Vec<_>>(), [3, 4]);
    }
}
