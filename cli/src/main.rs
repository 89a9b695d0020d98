//! The `novacron` command-line client.
//!
//! [`commands`] parses the arguments and calls the admin API through [`client`], using the cluster
//! named by the [`context`] file. [`output`] prints results and errors.

mod client;
mod clock;
mod commands;
mod context;
mod error;
mod interrupt;
mod invocation;
mod output;
mod prompt;
mod resolve;
mod sanitize;
#[cfg(test)]
mod testing;
mod wait;

use std::process::ExitCode;

use commands::CommandLine;

fn main() -> ExitCode {
    let line: CommandLine = novacron_manual::parse_as(commands::definition());
    match line.run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            output::print_error(&failure);
            ExitCode::from(failure.exit_code())
        }
    }
}
