//! Borderless tables and field lists. Cell text is sanitized for the terminal.

use comfy_table::{CellAlignment, presets};

use crate::sanitize;

/// A table with a header row.
#[derive(Debug)]
pub(crate) struct Table {
    titles: &'static [&'static str],
    rows: Vec<Vec<Cell>>,
}

/// Aligned `name: value` lines that describe one resource.
#[derive(Debug, Default)]
pub(crate) struct Fields {
    rows: Vec<Vec<Cell>>,
}

/// Meaning of a piece of text, such as success or warning, which determines its terminal colour.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Tone {
    Plain,
    Good,
    Warn,
    Bad,
    Dim,
}

/// A table cell: one line of text with control characters escaped, and its colour.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Cell {
    text: String,
    tone: Tone,
}

/// Whether output uses ANSI colours.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Colour {
    Never,
    Ansi,
}

impl Table {
    /// Creates an empty table. A title that starts with `>` right-aligns its column.
    pub(crate) fn new(titles: &'static [&'static str]) -> Self {
        let header = titles.iter().map(|title| Cell::dim(title.trim_start_matches('>')));
        Self { titles, rows: vec![header.collect()] }
    }

    pub(crate) fn row(&mut self, cells: Vec<Cell>) {
        assert_eq!(cells.len(), self.titles.len(), "one cell per column");
        self.rows.push(cells);
    }

    /// Whether the table has only its header.
    pub(crate) fn is_empty(&self) -> bool {
        self.rows.len() == 1
    }

    pub(crate) fn render(&self, colour: Colour) -> String {
        render(&self.rows, colour, |column| self.titles[column].starts_with('>'))
    }
}

impl Fields {
    pub(crate) fn push(&mut self, name: &str, value: Cell) -> &mut Self {
        self.rows.push(vec![Cell::dim(format!("{name}:")), value]);
        self
    }

    pub(crate) fn render(&self, colour: Colour) -> String {
        render(&self.rows, colour, |_| false)
    }
}

fn render(rows: &[Vec<Cell>], colour: Colour, is_right_aligned: impl Fn(usize) -> bool) -> String {
    let mut table = comfy_table::Table::new();
    table.load_style(presets::NOTHING);
    for row in rows {
        table.add_row(row.iter().map(|cell| &cell.text));
    }
    for column in table.column_iter_mut() {
        column.set_padding((0, 2));
        if is_right_aligned(column.index) {
            column.set_cell_alignment(CellAlignment::Right);
        }
    }
    table.lines().zip(rows).map(|(line, row)| paint_line(&line, row, colour)).collect()
}

/// Colours the cells of an already aligned table row. ANSI escape codes are added after alignment
/// so that they do not count towards column widths.
fn paint_line(mut line: &str, cells: &[Cell], colour: Colour) -> String {
    let mut painted = String::new();
    for cell in cells {
        let Some((padding, rest)) = line.split_once(&cell.text) else { break };
        painted = painted + padding + &cell.tone.paint(&cell.text, colour);
        line = rest;
    }
    format!("{}\n", (painted + line).trim_end())
}

impl Cell {
    pub(crate) fn new(text: impl ToString) -> Self {
        Self::toned(text, Tone::Plain)
    }

    pub(crate) fn dim(text: impl ToString) -> Self {
        Self::toned(text, Tone::Dim)
    }

    pub(crate) fn toned(text: impl ToString, tone: Tone) -> Self {
        Self { text: sanitize::one_line(&text.to_string()), tone }
    }

    /// Shows `-` for a missing or empty value.
    pub(crate) fn or_dash(text: Option<impl ToString>) -> Self {
        text.map(Self::new).filter(|cell| !cell.text.is_empty()).unwrap_or_else(|| Self::dim("-"))
    }
}

impl Tone {
    /// Colours `text` with ANSI escape codes, if colours are enabled.
    pub(crate) fn paint(self, text: &str, colour: Colour) -> String {
        let code = match (colour, self) {
            (Colour::Never, _) | (_, Self::Plain) => return text.to_owned(),
            (Colour::Ansi, Self::Good) => "32",
            (Colour::Ansi, Self::Warn) => "33",
            (Colour::Ansi, Self::Bad) => "31",
            (Colour::Ansi, Self::Dim) => "2",
        };
        format!("\x1b[{code}m{text}\x1b[0m")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn table() -> Table {
        let mut table = Table::new(&["NAME", ">CPUS", "STATE", "HOST"]);
        let row = |name: &str, cpus: u32, state, tone, host: Option<&str>| {
            vec![Cell::new(name), Cell::new(cpus), Cell::toned(state, tone), Cell::or_dash(host)]
        };
        table.row(row("web1", 2, "running", Tone::Good, Some("hünd-1")));
        table.row(row("a-much-longer-name", 128, "failed", Tone::Bad, None));
        table.row(row("evil\x1b[31m\n", 1, "stopped", Tone::Plain, Some("")));
        table
    }

    #[test]
    fn columns_line_up_and_lines_have_no_trailing_space() {
        insta::assert_snapshot!(table().render(Colour::Never), @r"
        NAME                CPUS  STATE    HOST
        web1                   2  running  hünd-1
        a-much-longer-name   128  failed   -
        evil\x1b[31m           1  stopped  -
        ");
    }

    #[test]
    fn colours_do_not_move_columns() {
        let plain = table().render(Colour::Never);
        let mut coloured = table().render(Colour::Ansi);
        assert!(coloured.contains("\x1b[32mrunning\x1b[0m"));
        for code in ["\x1b[0m", "\x1b[2m", "\x1b[31m", "\x1b[32m", "\x1b[33m"] {
            coloured = coloured.replace(code, "");
        }
        assert_eq!(coloured, plain);
    }

    #[test]
    fn fields_line_up() {
        let mut fields = Fields::default();
        fields.push("name", Cell::new("web1")).push("created", Cell::new("3m"));
        assert_eq!(fields.render(Colour::Never), "name:     web1\ncreated:  3m\n");
    }
}
