//! Runs the commands of docs/tutorials/lab-tutorial.md as they are written, in one shell, and checks the output that the page
//! shows.

use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use holdfast_tests::manual::{Page, repository};
use holdfast_tests::prelude::*;

/// The line that is printed after each block of commands, to separate the outputs of the blocks.
const SEPARATOR: &str = "-- end of block --";

/// The path of the lab's description file. Dropping this value removes the lab, in case a command fails before the
/// page's last step has removed the lab.
struct LabFile<'a>(&'a Path);

impl Drop for LabFile<'_> {
    fn drop(&mut self) {
        let mut down = Command::new(binary("holdfast-chaos"));
        run(down.args(["lab", "down", "--lab"]).arg(self.0), Duration::from_secs(60)).ok();
    }
}

/// The two parts of the tutorial, each of which has its own lab.
fn tutorial() -> Result<[Page; 2]> {
    let text = std::fs::read_to_string(repository().join("docs/tutorials/lab-tutorial.md"))?;
    let parts =
        text.split_once("\n## A lab on a plain LAN\n").context("the LAN section is missing")?;
    Ok([parts.0, parts.1].map(Page::parse))
}

#[test]
fn tutorial_commands_print_documented_output() -> Result<()> {
    let [page, _] = tutorial()?;
    ensure!(page.blocks.iter().any(|block| block.language != "sh"), "the page shows no output");
    follow(&page).map(drop)
}

#[test]
fn lan_tutorial_explains_a_connection() -> Result<()> {
    let [_, page] = tutorial()?;
    let output = follow(&page)?;
    let backend = output.lines().find_map(|line| line.strip_prefix("X-Backend: b"));
    let went_to = format!("went to site/web{}", backend.context("no backend responded")?.trim());
    let text = output.split_whitespace().collect::<Vec<_>>().join(" ");
    ensure!(
        text.contains(&went_to) && text.contains("chose it because"),
        "`{went_to}` is not explained in:\n{output}"
    );
    Ok(())
}

/// Runs a page's commands, checks the output that the page shows, and returns all output.
fn follow(page: &Page) -> Result<String> {
    let mut script = String::new();
    // For each block of commands, the lines that the page shows as its output.
    let mut expected: Vec<Vec<&str>> = Vec::new();
    for block in &page.blocks {
        if block.language == "sh" {
            script += &format!("{}echo '{SEPARATOR}'\n", block.text);
            expected.push(Vec::new());
        } else {
            expected
                .last_mut()
                .context("the page shows output before its first command")?
                .extend(block.text.lines());
        }
    }

    // Imitate a checkout in which the binaries are already built.
    let checkout = temp_dir()?;
    let binaries =
        binary("holdfast-chaos").parent().context("the binary's path has no parent")?.to_owned();
    for name in ["Makefile", "deploy"] {
        symlink(repository().join(name), checkout.path().join(name))?;
    }
    std::fs::create_dir(checkout.path().join("target"))?;
    symlink(&binaries, checkout.path().join("target/lab"))?;
    let lab_file = checkout.path().join("lab.json");
    let _lab = LabFile(&lab_file);

    let mut shell = Command::new("bash");
    shell.args(["-euxc", &script]).current_dir(checkout.path());
    shell.env("HOLDFAST_BIN_DIR", &binaries).env_remove("CARGO_TARGET_DIR").env_remove("MAKEFLAGS");
    let output = run(&mut shell, Duration::from_secs(300))?.ok()?;
    for (printed, lines) in output.split(SEPARATOR).zip(&expected) {
        for line in lines {
            ensure!(
                printed.lines().any(|actual| actual.trim() == *line),
                "`{line}` is not in:\n{printed}"
            );
        }
    }
    ensure!(!lab_file.exists(), "the page's last step leaves the lab running");
    Ok(output)
}
