//! A cloud host in a real cluster, with moto in place of EC2.

use std::fs;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use novacron_protocol::vm::VmStatus;
use novacron_tests::lab::hypervisor::Driver;
use novacron_tests::lab::process::{self, Daemon};
use novacron_tests::lab::testing::{self, CpuLoad};
use novacron_tests::lab::{Lab, Plan, binaries};
use novacron_tests::wait;
use serde_json::{Value, json};

const LIMIT: Duration = Duration::from_secs(180);
/// The lab has its own network namespace, so this port is free.
const PORT: &str = "5000";
const CREDENTIALS: &str = "access_key_id = 'test-key-id'\nsecret_access_key = 'test-key-secret'";
const USER_DATA: &str = "#!/bin/sh\necho marker-91c3\n";

#[test]
fn vm_overflows_into_the_cloud_and_survives_a_crash_during_its_launch() -> Result<()> {
    let plan = Plan { name: "cloud".to_owned(), members: 1, hosts: 1, driver: Driver::Qemu };
    testing::with_lab(plan, CpuLoad::High, |lab| {
        let mut moto =
            Daemon::new("moto", script(lab, &["serve", PORT]), &lab.dir().join("moto.log"));
        moto.start()?;
        lab.start_network_services()?;
        let mut agent = join(lab)?;
        place_by_policy(lab, &mut agent)?;
        operate(lab)?;
        report_stray(lab)?;

        agent.expect_running()?;
        ensure!(agent.count_in_log("AuthFailure")? > 0, "the wrong key is not reported");
        let mut search = Command::new("grep");
        search.args(["-rlE", "test-key-|marker-91c3"]).current_dir(lab.dir());
        let found = search.args(["m1", "h1/agent.log", "cloud", "cloud.log"]).output()?;
        ensure!(found.status.code() == Some(1), "a secret is stored or logged: {found:?}");
        Ok(())
    })
}

fn in_lab(lab: &Lab, args: &[&str]) -> Vec<String> {
    let mut argv = lab.network.net.entry();
    argv.extend(args.iter().map(ToString::to_string));
    argv
}

fn script(lab: &Lab, args: &[&str]) -> Vec<String> {
    let path = binaries::workspace().join("tests/scripts/ec2-lab.py");
    in_lab(lab, &[&["python3", &path.to_string_lossy()], args].concat())
}

fn run(argv: &[String]) -> Result<String> {
    process::output(process::without_our_variables(Command::new(&argv[0]).args(&argv[1..])))
}

/// Sends a control request to the proxy in front of moto, and returns the account's state.
fn control(lab: &Lab, request: Value) -> Result<Value> {
    let url = format!("http://127.0.0.1:{PORT}");
    Ok(serde_json::from_str(&run(&script(lab, &["control", &url, &request.to_string()]))?)?)
}

/// Returns the only instance that the account has ever had.
fn instance(lab: &Lab) -> Result<Value> {
    let mut all = control(lab, json!({}))?["instances"].take();
    ensure!(all.as_array().map(Vec::len) == Some(1), "expected one instance: {all}");
    Ok(all[0].take())
}

fn expect(text: &str, part: &str) -> Result<()> {
    ensure!(text.contains(part), "expected {part:?} in: {text}");
    Ok(())
}

fn expect_refusal(lab: &Lab, line: &str, part: &str) -> Result<()> {
    let error = lab.cli().run_line(line).err().with_context(|| format!("{line} succeeded"))?;
    expect(&error.to_string(), part)
}

/// Joins the cloud host, first with a wrong key. Returns its agent.
fn join(lab: &Lab) -> Result<Daemon> {
    let (cli, dir) = (lab.cli(), lab.dir().display());
    let account = wait::until("moto to start", LIMIT, || control(lab, json!({})).map(Some))?;
    let (config, image) = (format!("{dir}/cloud.toml"), &account["image"]);
    let text = format!(
        "data_dir = '{dir}/cloud'\nname = 'aws'\n\
             [cloud]\nprojects = ['default']\nimages = {{ tiny = {image} }}\n\
             limits = {{ cpus = 64, memory = '256GiB', disk = '1TiB' }}\n\
             instance_types = [\n\
             {{ name = 't3.small', cpus = 2, memory = '2GiB', hourly = '0.02' }},\n\
             {{ name = 'm5.xlarge', cpus = 4, memory = '16GiB', hourly = '0.2' }}]\n\
             [ec2]\nregion = 'eu-west-1'\nendpoint = 'http://127.0.0.1:{PORT}'\ntimeout_s = 30\n"
    );
    fs::write(&config, text)?;
    let program = lab.binaries.agent.with_file_name("novacron-cloud-agent");
    let program = program.to_string_lossy();
    let token = cli.run_line("token create --role host")?;
    run(&in_lab(lab, &[&program, "join", "--config", &config, token.trim()]))?;
    let argv = in_lab(lab, &[&program, "run", "--config", &config]);
    let log = lab.dir().join("cloud.log");
    let mut agent = Daemon::new("cloud agent", argv, &log).with_env("NOVACRON_LOG", "trace");
    agent.start()?;

    let file = format!("{dir}/key.toml");
    fs::write(&file, CREDENTIALS.replace("key-secret", "key-guess"))?;
    cli.run(&["secret", "create", "aws", "-f", &file])?;
    expect_refusal(lab, "host credentials h1 --secret aws", "not a cloud host")?;
    cli.run_line("host credentials aws --secret aws")?;
    wait::for_true("the wrong key to fail", LIMIT, || {
        Ok(cli.run_line("host show aws")?.contains("AuthFailure"))
    })?;
    ensure!(cli.run_line("doctor").is_err(), "doctor accepts the wrong key");
    fs::write(&file, CREDENTIALS)?;
    cli.run(&["secret", "update", "aws", "-f", &file])?;
    wait::for_true("the right key to work", LIMIT, || {
        Ok(lab.fleet().host("aws")?.cloud.is_some_and(|offer| offer.error.is_none()))
    })?;
    expect(&cli.run_line("host show aws")?, "t3.small: 2 CPUs, 2 GiB, 0.02 per hour")?;
    expect(&cli.run_line("vm estimate --cpus 3 --memory 1GiB")?, "146.00")?;
    Ok(agent)
}

fn place_by_policy(lab: &Lab, agent: &mut Daemon) -> Result<()> {
    let (cli, fleet) = (lab.cli(), lab.fleet());
    fleet.import_linux("tiny", &lab.guest)?;
    let create =
        |name, more| format!("vm create {name} --image tiny --cpus 1 --memory 1GiB {more}");
    cli.run_line(&create("home", "--cloud overflow"))?;
    expect(&cli.run_line("vm explain home")?, "on host h1")?;
    expect(&cli.run_line("vm estimate home")?, "hosts without a group")?;
    expect_refusal(lab, &create("x", "--cloud explicit --preempt"), "not supported on cloud")?;
    let leak = create("x", "--user-data-secret aws");
    expect_refusal(lab, &leak, "holds the credentials of a cloud host")?;
    let file = lab.dir().join("user-data");
    fs::write(&file, "#include https://example.org/")?;
    let key = lab.dir().join("key.pub");
    fs::write(&key, "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5")?;
    let include =
        format!("--cloud overflow --ssh-key {} --user-data {}", key.display(), file.display());
    expect_refusal(lab, &create("x", &include), "cannot combine #include")?;
    ensure!(fleet.vm("home")?.ports.len() == 1);
    cli.run_line("host cordon h1")?;
    cli.run_line(&create("waits", "--detach"))?;
    expect(&cli.run_line("vm explain waits")?, "placement.cloud is `never`")?;

    // The agent dies while EC2 has executed its request, has not answered, and lists nothing.
    let faults = json!({ "RunInstances": ["throttle", "hang", "lose"] });
    control(lab, json!({ "hide": true, "faults": faults }))?;
    fs::write(&file, USER_DATA)?;
    let options = format!("--cloud overflow --detach --user-data {}", file.display());
    cli.run_line(&create("web", &options))?;
    wait::for_true("the launch", LIMIT, || Ok(control(lab, json!({}))?["waiting"] == 1))?;
    agent.kill()?;
    agent.start()?;
    fleet.wait_state("web", VmStatus::Running, LIMIT)?;
    let account = control(lab, json!({ "hide": false, "release": true }))?;
    ensure!(account["requests"]["RunInstances"] == 4, "{account}");
    ensure!(instance(lab)?["user_data"] == USER_DATA);
    expect(&cli.run_line("vm explain web")?, "`overflow`: instance type t3.small, 0.02 per hour")
}

fn operate(lab: &Lab) -> Result<()> {
    let (cli, fleet) = (lab.cli(), lab.fleet());
    let (id, address) = (instance(lab)?["id"].take(), instance(lab)?["address"].take());
    wait::for_true("the address", LIMIT, || Ok(json!(fleet.vm("web")?.addresses)[0] == address))?;
    for (line, capability) in [
        ("vm pause web", "pause"),
        ("vm migrate web", "migration"),
        ("vm clone web copy", "clone"),
        ("vm console web --tail", "console"),
    ] {
        expect_refusal(lab, line, &format!("does not support {capability}"))?;
    }

    cli.run_line("vm resize web --cpus 4")?;
    ensure!(fleet.vm("web")?.needs_restart);
    ensure!(fleet.vm("web")?.ports.is_empty());
    expect(&cli.run_line("vm show web")?, "provided by the cloud")?;
    cli.run_line("vm restart web")?;
    let resized = instance(lab)?;
    ensure!(resized["type"] == "m5.xlarge" && resized["state"] == "running", "{resized}");

    control(lab, json!({ "call": "stop_instances", "with": { "InstanceIds": [id] } }))?;
    wait::for_true("the drift to be reverted", LIMIT, || Ok(instance(lab)?["state"] == "running"))?;
    cli.run_line("vm stop web")?;
    ensure!(instance(lab)?["state"] == "stopped");
    cli.run_line("vm delete web")?;
    ensure!(instance(lab)?["state"] == "terminated");
    ensure!(fleet.vm("waits")?.host.is_none(), "a VM without a policy went to the cloud");
    Ok(())
}

fn report_stray(lab: &Lab) -> Result<()> {
    let tag = json!({ "Key": "novacron:host", "Value": lab.fleet().host("aws")?.meta.id });
    let tags = json!([{ "ResourceType": "instance", "Tags": [tag] }]);
    let launch =
        json!({ "ImageId": "ami-1", "MinCount": 1, "MaxCount": 1, "TagSpecifications": tags });
    let account = control(lab, json!({ "call": "run_instances", "with": launch }))?;
    let id = account["instances"][1]["id"].as_str().context("no second instance")?;
    wait::for_true("the stray instance", LIMIT, || {
        Ok(lab.cli().run_line("host show aws")?.contains(id))
    })?;
    expect(&lab.cli().run_line("doctor")?, &format!("belong to no VM: {id}"))
}
