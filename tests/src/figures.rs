//! Figures: a line each on standard output, and all of them in one JSON file. Their names are stable.

use std::collections::BTreeMap;
use std::path::PathBuf;

use serde_json::{Number, Value};

use crate::binaries::target_directory;

/// Returns the directory for figures and reports, which may not exist yet.
pub fn figures_directory() -> PathBuf {
    target_directory().join("figures")
}

/// The figures of one command.
#[derive(Default)]
pub struct Figures {
    values: BTreeMap<String, Value>,
    /// They only show that the command works: nothing is said of what is wanted of them.
    pub of_a_quick_run: bool,
}

impl Figures {
    /// None yet, of a quick run or of a whole one.
    pub fn of_run(quick: bool) -> Figures {
        Figures { values: BTreeMap::new(), of_a_quick_run: quick }
    }

    /// Prints a figure and keeps it.
    pub fn add(&mut self, name: &str, value: f64, unit: &str) {
        // What has no fraction is printed without one.
        let number = if value.fract() == 0.0 {
            println!("figure {name} {value:.0} {unit}");
            Number::from_f64(value).and_then(|_| format!("{value:.0}").parse::<i64>().ok()).map(Number::from)
        } else {
            println!("figure {name} {value:.3} {unit}");
            format!("{value:.3}").parse::<f64>().ok().and_then(Number::from_f64)
        };
        self.values.insert(name.to_owned(), number.map_or(Value::Null, Value::Number));
    }

    /// Adds those of another part of the same command, which printed them. What both have counted is counted together.
    pub fn extend(&mut self, other: Figures) {
        for (name, value) in other.values {
            let both = self.values.get(&name).and_then(Value::as_i64).zip(value.as_i64());
            let value = both.map_or(value, |(one, two)| Value::Number((one + two).into()));
            self.values.insert(name, value);
        }
    }

    /// Writes them to `figures/COMMAND.json` in the target directory and says where that is.
    pub fn write(&self, command: &str) -> std::io::Result<PathBuf> {
        let directory = figures_directory();
        std::fs::create_dir_all(&directory)?;
        let path = directory.join(format!("{command}.json"));
        let mut text = serde_json::to_string_pretty(&self.values)?;
        text.push('\n');
        std::fs::write(&path, text)?;
        Ok(path)
    }
}
