//! Aligns tab-terminated cells as Go's `text/tabwriter` does.
//!
//! A column is a run of adjacent lines that have a tab-terminated cell at that position. The text
//! after a line's last tab belongs to no column. Widths count characters.

use alloc::string::String;
use alloc::vec::Vec;
use core::iter::repeat_n;

const TABS: [char; 2] = ['\t', '\x0b'];
const FORM_FEED: char = '\x0c';
/// Alignment stops once the output is this many times its input plus [`MAX_PADDING`] bytes.
const MAX_GROWTH: usize = 16;
const MAX_PADDING: usize = 16 << 20;

/// Collects text, and aligns it when flushed.
#[derive(Clone, Debug)]
pub struct TabWriter {
    min_width: usize,
    padding: usize,
    /// The greatest width so far at each position, if columns may never shrink.
    remembered: Option<Vec<usize>>,
    pending: String,
}

struct Column {
    position: usize,
    width: usize,
}

impl TabWriter {
    /// The settings of `kubectl get`. Widths survive a flush, so the rows of a watch line up.
    pub fn for_tables() -> Self {
        Self { min_width: 6, padding: 3, remembered: Some(Vec::new()), pending: String::new() }
    }

    /// The settings of `kubectl describe`.
    pub fn for_descriptions() -> Self {
        Self { min_width: 0, padding: 2, remembered: None, pending: String::new() }
    }

    /// Adds text.
    pub fn write(&mut self, text: &str) {
        self.pending.push_str(text);
    }

    /// Adds a line of cells.
    pub fn write_row(&mut self, cells: &[String]) {
        self.write(&cells.join("\t"));
        self.write("\n");
    }

    /// Returns the text since the last flush, aligned.
    pub fn flush(&mut self) -> String {
        let text = core::mem::take(&mut self.pending);
        // A form feed is a line break that also ends every column.
        let sections: Vec<String> = text.split(FORM_FEED).map(|part| self.align(part)).collect();
        sections.join("\n")
    }

    /// Returns the text since the last flush, with its tabs.
    pub fn into_unaligned(self) -> String {
        self.pending
    }

    fn align(&mut self, text: &str) -> String {
        let (mut columns, column_of_cell) = self.measure(text);
        self.remember(&mut columns);
        let mut widths = column_of_cell.into_iter().map(|column| columns[column].width);

        let mut out = String::with_capacity(text.len());
        for piece in text.split_inclusive(['\t', '\x0b', '\n']) {
            let Some(cell) = piece.strip_suffix(TABS) else {
                out.push_str(piece);
                continue;
            };

            let width = widths.next().expect("every tab-terminated cell was measured");
            out.push_str(cell);
            let is_aligned = out.len() < MAX_GROWTH * text.len() + MAX_PADDING;
            let padding = if is_aligned { width - cell.chars().count() } else { 1 };
            out.extend(repeat_n(' ', padding));
        }
        out
    }

    /// The columns in order of their first cell, and the column index of each cell.
    fn measure(&self, text: &str) -> (Vec<Column>, Vec<usize>) {
        let mut columns: Vec<Column> = Vec::new();
        let mut open_columns: Vec<usize> = Vec::new();
        let mut column_of_cell = Vec::new();

        for line in text.split('\n') {
            // A column spans consecutive lines, and ends at one without a tab-terminated cell in
            // it.
            let cell_count = line.matches(TABS).count();
            open_columns.truncate(cell_count);

            for (position, cell) in line.split(TABS).take(cell_count).enumerate() {
                if position == open_columns.len() {
                    open_columns.push(columns.len());
                    columns.push(Column { position, width: self.min_width });
                }
                let column = &mut columns[open_columns[position]];
                column.width = column.width.max(cell.chars().count() + self.padding);
                column_of_cell.push(open_columns[position]);
            }
        }

        (columns, column_of_cell)
    }

    fn remember(&mut self, columns: &mut [Column]) {
        let Some(remembered) = &mut self.remembered else { return };
        for column in columns {
            if remembered.len() <= column.position {
                remembered.resize(column.position + 1, 0);
            }
            column.width = column.width.max(remembered[column.position]);
            remembered[column.position] = column.width;
        }
    }
}
