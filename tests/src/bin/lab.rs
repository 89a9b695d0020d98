//! `novacron-lab`: runs the demo and the soak test, and starts and stops test fleets.

use std::path::{self, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Result, bail};
use clap::{Parser, Subcommand, ValueEnum};
use novacron_tests::demo::{self, Ending};
use novacron_tests::lab::federation::{Federation, FederationPlan};
use novacron_tests::lab::guest::Guest;
use novacron_tests::lab::hypervisor::Driver;
use novacron_tests::lab::privilege::{self, Privilege};
use novacron_tests::lab::{Lab, Plan, binaries, interrupt, is_lab_name, link_ends, teardown};
use novacron_tests::soak;

/// Run a NovaCron fleet on one machine, for demos and tests
#[derive(Parser)]
#[command(name = "novacron-lab", version)]
struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Run the demo
    Demo {
        /// Tear the fleet down at the end
        #[arg(long)]
        once: bool,
        /// Show two peered clusters instead of one
        #[arg(long)]
        federation: bool,
    },
    /// Use every feature under random faults, and check invariants and resource use
    Soak {
        /// Inject faults for this many minutes
        #[arg(long, default_value_t = 30, value_parser = clap::value_parser!(u32).range(1..))]
        minutes: u32,
        /// Draw requests and faults from this seed [default: random]
        #[arg(long)]
        seed: Option<u64>,
    },
    /// Build the test guest, unless it is up to date
    Guest {
        /// Write its kernel, initrd and disks to this directory
        dir: PathBuf,
    },
    /// Start a fleet and leave it running
    Up {
        #[arg(long, default_value = "lab")]
        name: String,
        #[arg(long, default_value_t = 3)]
        members: u8,
        #[arg(long, default_value_t = 3)]
        hosts: u8,
        /// Select the hypervisor [default: qemu if installed, else test]
        #[arg(long, value_enum)]
        driver: Option<DriverName>,
        /// Start two peered fleets, whose names are the given name followed by `e` and `w`
        #[arg(long)]
        federation: bool,
        /// Set the round-trip time between the two fleets, in milliseconds
        #[arg(long, default_value_t = 0, requires = "federation")]
        rtt_ms: u64,
    },
    /// Tear a fleet down
    Down {
        #[arg(default_value = "lab")]
        name: String,
        /// Tear down all test fleets, including those left behind by killed processes
        #[arg(long)]
        all: bool,
    },
}

#[derive(Clone, Copy, ValueEnum)]
enum DriverName {
    Qemu,
    Test,
    Sim,
}

fn main() -> ExitCode {
    match run() {
        Ok(()) => ExitCode::SUCCESS,
        // After Ctrl-C or SIGTERM, do not print the error. The signal handler thread reports the
        // interruption and exits the process.
        Err(_) if interrupt::is_interrupted() => interrupt::wait_for_exit(),
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run() -> Result<()> {
    let args = Args::parse();
    let words: Vec<String> = std::env::args().skip(1).collect();
    let words: Vec<&str> = words.iter().map(String::as_str).collect();
    if privilege::acquire(&words)? == Privilege::Delegated {
        return Ok(());
    }
    match args.command {
        Command::Demo { once, federation } => {
            let ending = if once { Ending::TakeDown } else { Ending::LeaveRunning };
            if federation { demo::federation::run(ending) } else { demo::run(ending) }
        }
        Command::Soak { minutes, seed } => {
            let seed = seed.unwrap_or_else(|| rand::random_range(0..1_000_000));
            soak::run(Duration::from_secs(60) * minutes, seed)
        }
        Command::Guest { dir } => Guest::obtain(&path::absolute(dir)?).map(drop),
        Command::Up { name, members, hosts, driver, federation, rtt_ms } => {
            let driver = choose_driver(driver);
            if !federation {
                return up(Plan { name, members, hosts, driver });
            }
            let rtt = Duration::from_millis(rtt_ms);
            up_federation(FederationPlan { name, members, hosts, driver, rtt, rate_mbps: None })
        }
        Command::Down { all: true, .. } => {
            link_ends::sweep()?;
            for name in teardown::existing()? {
                teardown::down(&name)?;
                println!("lab {name} is removed");
            }
            demo::down()
        }
        Command::Down { name, .. } if name == demo::NAME => demo::down(),
        Command::Down { name, .. } if is_lab_name(&name) => teardown::down(&name),
        Command::Down { name, .. } => bail!("invalid lab name {name:?}"),
    }
}

fn choose_driver(name: Option<DriverName>) -> Driver {
    match name {
        Some(DriverName::Qemu) => Driver::Qemu,
        Some(DriverName::Test) => Driver::LibvirtTest,
        Some(DriverName::Sim) => Driver::Simulated,
        None => Driver::best(),
    }
}

fn up(plan: Plan) -> Result<()> {
    let mut lab = Lab::lay_out(plan)?;
    lab.assign_sites()?;
    lab.enable_drills()?;
    for member in &lab.members {
        // Slower Raft ticks avoid spurious elections while guests and a browser compete for CPUs.
        member.append_config("[raft]\ntick_ms = 60\n")?;
    }
    lab.start()?;
    lab.add_repository()?;
    print_wrapper(&lab)?;
    lab.leave_running();
    Ok(())
}

fn up_federation(plan: FederationPlan) -> Result<()> {
    let clusters = Federation::start(plan)?;
    clusters.peer()?;
    clusters.labs().into_iter().try_for_each(print_wrapper)?;
    clusters.leave_running();
    Ok(())
}

/// Writes a script that runs the CLI against `lab`, and prints its path.
fn print_wrapper(lab: &Lab) -> Result<()> {
    let wrapper = binaries::target_dir()?.join("lab").join(format!("novacron-{}", lab.plan.name));
    lab.cli().write_wrapper(&wrapper)?;
    println!("{}", wrapper.display());
    Ok(())
}
