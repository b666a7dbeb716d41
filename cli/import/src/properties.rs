//! The properties that hold for every input. The libFuzzer target `import` in tests/fuzz checks them too.

use holdfast_config::check_cluster;

use crate::{BUG_HINT, Files, Options, Program, import, report};

/// Every include is the input itself.
struct Mirror<'a>(&'a [u8]);

impl Files for Mirror<'_> {
    fn find(&self, pattern: &str, _: &str) -> Result<Vec<String>, String> {
        if pattern == "self" {
            Ok(vec![pattern.to_owned()])
        } else {
            Err("no such file".to_owned())
        }
    }

    fn read(&self, _: &str) -> Result<Vec<u8>, String> {
        Ok(self.0.to_vec())
    }
}

/// Imports the bytes in every format. A result must be a valid file, and no output may contain control characters.
pub fn check(bytes: &[u8]) {
    for from in Program::ALL.map(Some).into_iter().chain([None]) {
        let (result, notes) =
            import("input", bytes, &Options { from, ..Default::default() }, &Mirror(bytes));
        let output = match result {
            Ok(imported) => {
                assert!(
                    check_cluster(&imported.text, imported.program.name()).is_ok(),
                    "{}",
                    imported.text
                );
                imported.text
            }
            Err(error) => {
                assert_ne!(
                    error.hint,
                    BUG_HINT,
                    "{}\n{}",
                    error.message,
                    String::from_utf8_lossy(bytes)
                );
                error.message
            }
        };
        let report = report(&notes, true);
        assert!(report.lines().count() <= notes.len() + 2, "{report}");
        assert!(!(output + &report).contains(|c: char| c.is_control() && c != '\n'), "{report}");
    }
}
