//! Writes the man pages and shell completions of a program from its command-line definition.
//!
//! The packaging runs `PROGRAM --write-manual DIRECTORY`, so the pages always match the packaged program.

use std::path::Path;
use std::process::ExitCode;
use std::{fs, io};

use clap::{Command, CommandFactory};
use clap_complete::Shell;
use clap_mangen::Man;

/// The section of the manual in which a program's pages belong.
#[derive(Clone, Copy, Debug)]
pub enum Section {
    /// Commands for all users.
    Commands = 1,
    /// Daemons, and commands for root.
    Administration = 8,
}

/// Writes the files and returns the exit code, if the command line is `--write-manual DIRECTORY`.
///
/// The files are laid out as in `/usr/share`.
pub fn write_if_requested<Arguments: CommandFactory>(section: Section) -> Option<ExitCode> {
    let arguments: Vec<_> = std::env::args_os().skip(1).collect();
    let [option, directory] = arguments.as_slice() else { return None };
    (option == "--write-manual").then(|| {
        match write(Arguments::command(), section, Path::new(directory)) {
            Ok(()) => ExitCode::SUCCESS,
            Err(error) => {
                eprintln!("error: cannot write to {}: {error}", directory.display());
                ExitCode::FAILURE
            }
        }
    })
}

fn write(command: Command, section: Section, share: &Path) -> io::Result<()> {
    let name = command.get_name().to_owned();
    for (shell, folder, file) in [
        (Shell::Bash, "bash-completion/completions", name.clone()),
        (Shell::Zsh, "zsh/vendor-completions", format!("_{name}")),
        (Shell::Fish, "fish/vendor_completions.d", format!("{name}.fish")),
    ] {
        let mut script = Vec::new();
        clap_complete::generate(shell, &mut command.clone(), &name, &mut script);
        fs::create_dir_all(share.join(folder))?;
        fs::write(share.join(folder).join(file), script)?;
    }
    let folder = share.join(format!("man/man{}", section as u8));
    fs::create_dir_all(&folder)?;
    let mut command = command.disable_help_subcommand(true);
    command.build();
    write_pages(&command, section, &folder)
}

/// Writes one page for the command, and one for each of its subcommands.
fn write_pages(command: &Command, section: Section, folder: &Path) -> io::Result<()> {
    Man::new(command.clone())
        .section((section as u8).to_string())
        // An empty date would shift the following fields of the title line.
        .date(env!("CARGO_PKG_VERSION"))
        .source("Holdfast")
        .manual("Holdfast Manual")
        .generate_to(folder)?;
    let mut visible = command.get_subcommands().filter(|command| !command.is_hide_set());
    visible.try_for_each(|command| write_pages(command, section, folder))
}
