//! Tests that revocation closes consoles on every member.

mod long {
    use std::fs::{self, File};
    use std::process::{Command, Stdio};
    use std::time::{Duration, Instant};

    use anyhow::{Context as _, Result};
    use novacron_api::user::UserCreated;
    use novacron_tests::lab::fleet::Fleet;
    use novacron_tests::lab::hypervisor::Driver;
    use novacron_tests::lab::testing::{self, CpuLoad};
    use novacron_tests::lab::{Lab, Plan, guest, process};
    use novacron_tests::wait;

    const VM: &str = "revo-one";
    const LIMIT: Duration = Duration::from_secs(240);

    #[test]
    fn disabled_users_console_closes_on_every_member() -> Result<()> {
        let plan = Plan { name: "revo".to_owned(), members: 3, hosts: 1, driver: Driver::Qemu };
        testing::with_lab(plan, CpuLoad::High, |lab| {
            let admin = lab.fleet();
            admin.import_linux("tiny", &lab.guest)?;
            admin.create(VM, "tiny")?;
            admin.wait_booted(VM, LIMIT)?;
            let ann = create_operator(lab, "ann")?;
            for member in 1..=3 {
                let log = lab.dir().join(format!("console-{member}.log"));
                let mut script = on_terminal(&ann.via(member).cli.command(&["vm", "console", VM]));
                let mut console =
                    script.stdin(Stdio::piped()).stdout(File::create(&log)?).spawn()?;
                let wait_shown = |text: &str| {
                    wait::for_true(text, LIMIT, || {
                        Ok(String::from_utf8_lossy(&fs::read(&log)?).contains(text))
                    })
                };
                wait_shown(guest::TICK)?;
                let started = Instant::now();
                admin.via(member % 3 + 1).cli.run(&["user", "disable", "ann"])?;
                wait_shown("access was revoked")?;
                println!("the console on member {member} closed after {:?}", started.elapsed());
                console.wait()?;
                admin.cli.run(&["user", "enable", "ann"])?;
            }
            Ok(())
        })
    }

    /// Creates an operator, and returns a client with their API token.
    fn create_operator(lab: &Lab, name: &str) -> Result<Fleet> {
        let created: UserCreated =
            lab.cli().json(&["user", "create", name, "--role", "operator"])?;
        let token = format!("token = \"{}\"", created.token.context("the user has no token")?);
        let (admin, path) = (lab.members[0].admin_context(), lab.dir().join("operator.toml"));
        let text = fs::read_to_string(&admin)?;
        let old = text.lines().find(|line| line.starts_with("token =")).context("no token")?;
        // Copying keeps the file mode that the CLI requires.
        fs::copy(&admin, &path)?;
        fs::write(&path, text.replace(old, &token))?;
        Ok(Fleet::new(lab.cli().with_context(&path)))
    }

    /// Runs a CLI command on a terminal, without the `timeout` wrapper that would detach it.
    fn on_terminal(command: &Command) -> Command {
        let words = command.get_args().skip(1).map(|word| format!("'{}'", word.to_string_lossy()));
        let mut script = Command::new("script");
        script.args(["-q", "-c", &words.collect::<Vec<_>>().join(" "), "/dev/null"]);
        process::without_our_variables(&mut script);
        script
    }
}
