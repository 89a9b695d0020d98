//! Logins against OpenLDAP, and against Samba as an Active Directory domain controller.

use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result};
use novacron_tests::lab::Lab;
use novacron_tests::lab::network::member_address;
use novacron_tests::lab::process::{self, Daemon};
use novacron_tests::lab::testing::{CpuLoad, with_lab};
use novacron_tests::wait;
use serde_json::{Value, json};

use super::{Workstation, in_network, plan};

const LIMIT: Duration = Duration::from_secs(120);
const BASE: &str = "dc=example,dc=com";
const PASSWORD: &str = "Ann's-1st";
const READER_PASSWORD: &str = "The reader's 1st";

const ENTRIES: &str = r"dn: dc=example,dc=com
objectClass: domain

dn: cn=reader,dc=example,dc=com
objectClass: person
sn: reader
userPassword: The reader's 1st

dn: cn=Lee\, Ann (ops),dc=example,dc=com
objectClass: inetOrgPerson
sn: Lee
uid: Ann.Lee
userPassword: Ann's-1st

dn: cn=admin,dc=example,dc=com
objectClass: inetOrgPerson
sn: Admin
uid: admin
userPassword: Ann's-1st

dn: cn=eve,dc=example,dc=com
objectClass: inetOrgPerson
sn: Eve
uid: eve
userPassword: Ann's-1st

dn: cn=ops,dc=example,dc=com
objectClass: groupOfNames
member: cn=Lee\, Ann (ops),dc=example,dc=com

dn: cn=staff,dc=example,dc=com
objectClass: posixGroup
gidNumber: 100
memberUid: Ann.Lee
memberUid: admin
";

#[test]
fn directory_user_gets_group_roles_and_keeps_their_identity() -> Result<()> {
    with_lab(plan("ldap", 1), CpuLoad::Low, |lab| {
        // The first server refuses connections, and the second needs StartTLS.
        let keys = "urls = ['ldaps://127.0.0.1:1', 'ldap://127.0.0.1']\n\
                    bind_dn = 'cn=reader,dc=example,dc=com'\nallowed_groups = ['ops', 'staff']";
        configure(lab, keys)?;
        let cli = Workstation::new(lab)?;
        let log_in = |user: &str, input: &str| cli.run_with(&format!("login {user} --ldap"), input);
        let refusal = |user, input| {
            let error = log_in(user, input).expect_err(user).to_string();
            error.replacen(&format!("login {user} --ldap: "), "", 1)
        };
        assert!(request(lab, "ann.lee", PASSWORD)?.contains("directory is unavailable"));
        let mut slapd = start_slapd(lab)?;

        let wrong = refusal("ann.lee", "another");
        for (user, input) in [("ann.lee", "\n"), ("nobody", PASSWORD), ("ann*", PASSWORD)] {
            assert_eq!(refusal(user, input), wrong, "{user}");
        }
        assert!(refusal("eve", PASSWORD).contains("none of the allowed groups"));
        assert!(
            cli.run_with("login ann.lee", PASSWORD).unwrap_err().to_string().contains("--ldap")
        );
        // The directory's `admin` is not the cluster's.
        let namesake = log_in("admin", PASSWORD)?["user"].take();
        assert!(namesake["name"] != "admin" && namesake["spec"]["role"].is_null(), "{namesake}");
        cli.assert_fails("host list", "lacks the permission");

        let ann = log_in("ANN.LEE", PASSWORD)?;
        assert_eq!(ann["user"]["name"], "ann-lee");
        assert_eq!(ann["groups"], json!(["ldap:ops", "ldap:staff"]));
        cli.run("host list")?;
        assert!(cli.run_with("token create --role host", "another").is_err());
        cli.run_with("token create --role host", PASSWORD)?;
        cli.assert_fails("api-token create script", "cannot have API tokens");
        let changed = cli.run_with("auth password", "a local passphrase");
        assert!(changed.unwrap_err().to_string().contains("only in the directory"));

        // A renamed entry is the same user, and a new entry with the old name is not.
        let dn = r"dn: cn=Lee\, Ann (ops),dc=example,dc=com";
        modify(lab, &format!("{dn}\nchangetype: modify\nreplace: uid\nuid: ann.kim\n"))?;
        modify(
            lab,
            "dn: cn=eve,dc=example,dc=com\nchangetype: modify\nreplace: uid\nuid: Ann.Lee\n",
        )?;
        assert_ne!(log_in("ann.lee", PASSWORD)?["user"]["id"], ann["user"]["id"]);
        let renamed = log_in("ann.kim", PASSWORD)?;
        assert_eq!(renamed["user"]["id"], ann["user"]["id"]);
        assert_eq!(renamed["groups"], json!(["ldap:ops"]));

        let next_code = enable_totp(lab, "ann.kim")?;
        assert!(request(lab, "ann.kim", PASSWORD)?.contains("totp-required"));
        log_in("ann.kim", &format!("{PASSWORD}\n{next_code}"))?;
        cli.run_with("auth totp disable", PASSWORD)?;
        cli.run("--context admin user disable ann-lee")?;
        assert!(refusal("ann.kim", PASSWORD).contains("disabled"));

        let log = lab.cli().run(&["audit", "export"])?;
        assert!(log.contains("refused the password of ann-lee") && !log.contains("nobody"));
        // Guesses are counted for the entry, however its name is spelled.
        let is_throttled = |n| request(lab, &format!("admin{}", " ".repeat(n)), "a guess");
        assert!((0..40).any(|n| is_throttled(n).unwrap().contains("too many login attempts")));
        slapd.kill()
    })
}

#[test]
fn password_is_not_sent_to_a_server_with_another_certificate() -> Result<()> {
    with_lab(plan("ldaptls", 1), CpuLoad::Low, |lab| {
        configure(
            lab,
            "urls = ['ldap://127.0.0.1', 'ldaps://127.0.0.1']\nbind_dn = 'cn=reader,dc=example,dc=com'",
        )?;
        // The member has read the first certificate.
        create_certificate(lab.dir())?;
        let mut slapd = start_slapd(lab)?;
        assert!(request(lab, "ann.lee", PASSWORD)?.contains("directory is unavailable"));
        assert_eq!(lab.members[0].daemon.count_in_log("invalid peer certificate")?, 2);
        assert_eq!(slapd.count_in_log("BIND dn=\"cn=reader")?, 0);
        slapd.kill()
    })
}

/// Restarts the member with these keys in `[ldap]`, and makes the directory's group `ops` admins.
fn configure(lab: &mut Lab, keys: &str) -> Result<()> {
    let dir = lab.dir().to_owned();
    create_certificate(&dir)?;
    fs::write(dir.join("ldap.secret"), format!("{READER_PASSWORD}\n"))?;
    let (dir, member) = (dir.display(), &mut lab.members[0]);
    member.append_config(&format!(
        "\n[ldap]\n{keys}\nbase_dn = '{BASE}'\nca_file = '{dir}/ldap.pem'\n\
         bind_password_file = '{dir}/ldap.secret'\n"
    ))?;
    member.daemon.kill()?;
    member.daemon.start()?;
    wait::until("the restarted member", LIMIT, || lab.fleet().hosts().map(Some))?;
    lab.cli().run_line("binding create ops --role admin --group ldap:ops --cluster-wide").map(drop)
}

fn create_certificate(dir: &Path) -> Result<()> {
    let line = "req -x509 -newkey rsa:2048 -nodes -subj /CN=ldap -keyout ldap.key -out ldap.pem \
                -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=critical,CA:false";
    let mut openssl = std::process::Command::new("openssl");
    process::output(openssl.args(line.split_whitespace()).current_dir(dir)).map(drop)
}

/// Starts OpenLDAP on the usual ports, which are free in the lab's network namespace.
fn start_slapd(lab: &Lab) -> Result<Daemon> {
    let dir = lab.dir().display().to_string();
    let schemas = ["core", "cosine", "nis", "inetorgperson"]
        .map(|it| format!("include /etc/ldap/schema/{it}.schema\n"));
    let config = format!("{dir}/slapd.conf");
    // `bind_anon_dn` accepts an empty password for any name, as Active Directory does.
    fs::write(
        &config,
        format!(
            "{}moduleload back_mdb\nallow bind_anon_dn\nTLSCertificateFile {dir}/ldap.pem\n\
         TLSCertificateKeyFile {dir}/ldap.key\ndatabase mdb\ndbnosync\nsuffix {BASE}\ndirectory {dir}\n\
         rootdn cn=root,{BASE}\nrootpw root\naccess to * by users read by anonymous auth\n",
            schemas.concat()
        ),
    )?;
    fs::write(format!("{dir}/entries.ldif"), ENTRIES)?;
    process::run("/usr/sbin/slapadd", &["-f", &config, "-l", &format!("{dir}/entries.ldif")])?;
    let urls = "ldap://127.0.0.1 ldaps://127.0.0.1";
    serve(lab, &["/usr/sbin/slapd", "-d", "stats", "-f", &config, "-h", urls])
}

fn serve(lab: &Lab, command: &[&str]) -> Result<Daemon> {
    let mut argv = lab.network.net.entry();
    argv.extend(command.iter().map(|word| (*word).to_owned()));
    let mut server = Daemon::new("directory", argv, &lab.dir().join("directory.log"));
    server.start()?;
    wait::for_true("the directory", LIMIT, || {
        server.expect_running()?;
        let probe = "ldapsearch -x -H ldap://127.0.0.1 -s base -b".split(' ');
        Ok(in_network(lab).args(probe).arg("").output()?.status.success())
    })?;
    Ok(server)
}

fn modify(lab: &Lab, ldif: &str) -> Result<()> {
    let path = lab.dir().join("change.ldif");
    fs::write(&path, ldif)?;
    let line = format!("ldapmodify -x -H ldap://127.0.0.1 -D cn=root,{BASE} -w root -f");
    process::output(in_network(lab).args(line.split(' ')).arg(path)).map(drop)
}

/// Calls the API without the CLI, which would retry, and returns the response's body.
fn call(lab: &Lab, method: &str, path: &str, token: &str, body: &Value) -> Result<String> {
    let url = format!("https://{}:7411/api/v1{path}", member_address(1));
    let mut curl = in_network(lab);
    curl.args(["curl", "-sk", "--noproxy", "*", "-X", method, "--json", &body.to_string(), &url]);
    process::output(curl.arg("-H").arg(format!("Authorization: Bearer {token}")))
}

fn request(lab: &Lab, user: &str, password: &str) -> Result<String> {
    call(lab, "POST", "/auth/ldap/login", "", &json!({ "user": user, "password": password }))
}

/// Enables TOTP in a new login of `user`, and returns the next code.
fn enable_totp(lab: &Lab, user: &str) -> Result<String> {
    let field = |body: String, name: &str| {
        let value: Value = serde_json::from_str(&body)?;
        value[name].as_str().map(str::to_owned).context(body)
    };
    let token = field(request(lab, user, PASSWORD)?, "access_token")?;
    call(lab, "POST", "/auth/confirm", &token, &json!({ "password": PASSWORD }))?;
    let path = "/users/ann-lee/totp";
    let app = totp_rs::Totp::from_url(field(call(lab, "POST", path, &token, &json!({}))?, "uri")?)?;
    call(lab, "PUT", path, &token, &json!({ "code": app.generate_current().to_string() }))?;
    Ok(app.generate(app.next_step_current()).to_string())
}

mod integrations {
    use novacron_tests::lab::binaries::workspace;

    use super::*;

    #[test]
    fn ldap_login_finds_nested_groups_in_active_directory() -> Result<()> {
        with_lab(plan("ldapad", 1), CpuLoad::High, |lab| {
            let keys = "urls = ['ldaps://127.0.0.1']\nbind_dn = 'reader@example.com'\n\
                        group_filter = '(member:1.2.840.113556.1.4.1941:={dn})'";
            configure(lab, keys)?;
            let dir = lab.dir().display().to_string();
            let config = format!("{dir}/ad/etc/smb.conf");
            let options = [
                "server services = ldap".to_owned(),
                "tls cafile = ".to_owned(),
                format!("tls keyfile = {dir}/ldap.key"),
                format!("tls certfile = {dir}/ldap.pem"),
                format!("pid directory = {dir}/ad"),
                format!("ncalrpc dir = {dir}/ad/rpc"),
                format!("log file = {dir}/ad/log"),
                format!("xattr_tdb:file = {dir}/ad/xattr.tdb"),
                "vfs objects = dfs_samba4 acl_xattr xattr_tdb".to_owned(),
            ];
            let provision = "samba-tool domain provision -s /dev/null --realm example.com --domain example \
                             --host-name dc1 --dns-backend NONE --targetdir";
            let mut command = in_network(lab);
            command.args(provision.split_whitespace()).arg(format!("{dir}/ad"));
            process::output(command.args(options.map(|it| format!("--option={it}"))))?;
            let tool = |args: &[&str]| {
                process::output(in_network(lab).arg("samba-tool").args(args).args(["-s", &config]))
            };
            tool(&["user", "add", "reader", READER_PASSWORD])?;
            tool(&["user", "add", "Ann.Lee", PASSWORD])?;
            for (group, member) in [("shift", "Ann.Lee"), ("ops", "shift")] {
                tool(&["group", "add", group])?;
                tool(&["group", "addmembers", group, member])?;
            }
            let mut samba = serve(lab, &["/usr/sbin/samba", "-i", "-M", "single", "-s", &config])?;

            let cli = Workstation::new(lab)?;
            let ann = cli.run_with("login ann.lee --ldap", PASSWORD)?;
            assert_eq!(ann["groups"], json!(["ldap:ops", "ldap:shift"]));
            let again = cli.run_with("login ann.lee@example.com --ldap", PASSWORD)?;
            assert_eq!(again["user"]["id"], ann["user"]["id"]);
            // A confirmation finds the entry by its binary id.
            cli.run_with("auth confirm", PASSWORD)?;
            assert!(cli.run_with("login ann.lee --ldap", "\n").is_err());

            let script = workspace().join("dashboard/e2e/access/ldap.mjs");
            let member = format!("https://{}:7411", member_address(1));
            process::output(
                in_network(lab).arg("node").arg(script).args([&member, "Ann.Lee", PASSWORD]),
            )?;

            tool(&["user", "disable", "Ann.Lee"])?;
            assert!(cli.run_with("login ann.lee --ldap", PASSWORD).is_err());
            samba.kill()
        })
    }
}
