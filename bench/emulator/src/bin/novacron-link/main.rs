//! `novacron-link`: creates emulated links for manual tests and calibrates the emulator.

use std::process::ExitCode;

use clap::{Parser, Subcommand};
use novacron_tests::lab::link_ends;

mod calibrate;
mod ceiling;
mod run;

/// Emulate a network link between two network namespaces
#[derive(Debug, Parser)]
#[command(name = "novacron-link", version)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Create a link, then run a command at one of its ends or wait for Ctrl-C
    Run(run::RunArguments),
    /// Measure the link's rate, delay and loss and compare them with its configuration
    Calibrate(calibrate::CalibrateArguments),
    /// Find the highest rate that this machine emulates to within 2 %
    Ceiling(ceiling::CeilingArguments),
    /// Remove network namespaces left behind by killed emulators
    Sweep,
}

fn main() -> ExitCode {
    let done =
        novacron_emulator::guard_against_interrupts().and_then(|()| {
            match Arguments::parse().command {
                Command::Run(arguments) => run::run(&arguments),
                Command::Calibrate(arguments) => calibrate::run(&arguments),
                Command::Ceiling(arguments) => ceiling::run(&arguments),
                Command::Sweep => link_ends::sweep().map(|()| ExitCode::SUCCESS),
            }
        });
    done.unwrap_or_else(|error| {
        eprintln!("novacron-link: {error:#}");
        ExitCode::FAILURE
    })
}
