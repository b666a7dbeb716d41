//! Reads passphrases from a file, or from the terminal without echo.

use std::io::{self, IsTerminal, Read, Write};
use std::path::Path;

use holdfast_admin::Secret;
use nix::sys::termios::{LocalFlags, SetArg, Termios, tcgetattr, tcsetattr};
use tokio::sync::oneshot;

use crate::failure::Failure;

/// Maximum length of a passphrase in bytes.
const MAX_PASSPHRASE_BYTES: u64 = 4_096;

/// Reads the passphrase for a new backup. At a terminal, the user must type the passphrase twice.
pub async fn read_new(file: Option<&Path>) -> Result<Secret, Failure> {
    if let Some(file) = file {
        return read_file(file);
    }
    let first = prompt("Passphrase for the backup: ").await?;
    if prompt("Repeat the passphrase: ").await? == first {
        Ok(first)
    } else {
        Err(Failure::error("the two passphrases differ; nothing was written", "try again"))
    }
}

/// Reads the passphrase of an existing backup.
pub async fn read_existing(file: Option<&Path>) -> Result<Secret, Failure> {
    match file {
        Some(file) => read_file(file),
        None => prompt("Passphrase of the backup: ").await,
    }
}

/// Keeps terminal echo disabled. Dropping this value restores the previous terminal settings.
struct EchoGuard(Termios);

impl EchoGuard {
    fn disable_echo() -> nix::Result<EchoGuard> {
        let before = tcgetattr(io::stdin())?;
        let mut no_echo = before.clone();
        no_echo.local_flags.remove(LocalFlags::ECHO);
        tcsetattr(io::stdin(), SetArg::TCSANOW, &no_echo)?;
        Ok(EchoGuard(before))
    }
}

impl Drop for EchoGuard {
    fn drop(&mut self) {
        // If the terminal is gone, there is nothing to restore.
        let _ = tcsetattr(io::stdin(), SetArg::TCSANOW, &self.0);
        let _ = writeln!(io::stderr());
    }
}

/// Reads a line from the terminal without showing it.
pub async fn prompt(label: &str) -> Result<Secret, Failure> {
    if !io::stdin().is_terminal() {
        return Err(Failure::usage(
            "there is no terminal to ask for the passphrase",
            "put it into a file that only you can read, and pass the file with --passphrase-file",
        ));
    }
    let failed = |e: String| Failure::error(format!("cannot read the passphrase: {e}"), "");
    let _echo_guard = EchoGuard::disable_echo().map_err(|e| failed(e.to_string()))?;
    // Ignore write errors: the user can answer even without seeing the prompt.
    let _ = write!(io::stderr(), "{label}");
    let (sender, receiver) = oneshot::channel();
    // Read on a separate thread, because the read may still be blocked when the command is interrupted.
    std::thread::spawn(move || {
        let mut line = String::new();
        let read = io::stdin().read_line(&mut line).map(|_| line);
        // Ignore a failure to send, because the receiver no longer exists after an interruption.
        let _ = sender.send(read);
    });
    let line = tokio::select! {
        line = receiver => line.map_err(|e| failed(e.to_string()))?,
        _ = tokio::signal::ctrl_c() => return Err(Failure::interrupted("nothing was done", "")),
    };
    let line = line.map_err(|e| failed(e.to_string()))?;
    Ok(Secret(line.trim_end_matches(['\r', '\n']).to_owned()))
}

/// Reads a passphrase file, without the trailing newline that editors add.
pub fn read_file(path: &Path) -> Result<Secret, Failure> {
    let shown = path.display();
    let failed = |cause: String| Failure::error(format!("passphrase file {shown}: {cause}"), "");
    let mut bytes = Vec::new();
    std::fs::File::open(path)
        .and_then(|file| file.take(MAX_PASSPHRASE_BYTES + 1).read_to_end(&mut bytes))
        .map_err(|e| failed(e.to_string()))?;
    if bytes.len() as u64 > MAX_PASSPHRASE_BYTES {
        return Err(failed(format!(
            "more than {MAX_PASSPHRASE_BYTES} bytes; is it the right file?"
        )));
    }
    let text = String::from_utf8(bytes).map_err(|_| failed("it is not UTF-8 text".to_owned()))?;
    match text.trim_end_matches(['\r', '\n']) {
        "" => Err(failed("it is empty".to_owned())),
        text => Ok(Secret(text.to_owned())),
    }
}
