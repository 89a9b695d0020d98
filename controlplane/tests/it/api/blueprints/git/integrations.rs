//! A Git source against OpenSSH's server.

use std::io::{BufRead as _, BufReader};
use std::process::{Command, Stdio};

use serde_json::json;

use super::{Repository, sync, with_shops};

/// Serves one SSH connection after another on an inherited socket, and ends with its standard input.
const SSH_SERVER: &str = r#"
import os, socket, subprocess, sys, threading
listener = socket.create_server(("127.0.0.1", 0))
print(listener.getsockname()[1], flush=True)
threading.Thread(target=lambda: (sys.stdin.read(), os._exit(0))).start()
options = f"HostKey={os.getcwd()}/host AuthorizedKeysFile={os.getcwd()}/ann.pub StrictModes=no UsePAM=no"
while True:
    with listener.accept()[0] as client:
        subprocess.run(["/usr/sbin/sshd", "-iq", "-f/dev/null", *("-o" + it for it in options.split())], stdin=client, stdout=client)
"#;

#[test]
fn ssh_needs_the_servers_key_and_an_authorized_one() {
    let (member, repository) = (with_shops(), Repository::start());
    let commit = repository.commit("");
    repository.shell("for key in host ann eve; do ssh-keygen -qN '' -t ed25519 -f $key; done; [ $(id -u) != 0 ] || mkdir -p /run/sshd");
    let mut server = Command::new("python3");
    server.args(["-c", SSH_SERVER]).current_dir(&repository.dir);
    let mut server = server.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let port = BufReader::new(server.stdout.take().unwrap()).lines().next().unwrap().unwrap();
    let url = repository.shell(&format!("echo ssh://$(id -un)@127.0.0.1:{port}$PWD"));
    for key in ["ann", "eve"] {
        let value = repository.shell(&format!("cat {key}"));
        member.post("/secrets", json!({ "name": key, "spec": { "value": value } })).expect(201);
    }
    let source = |secret: &str, host: &str| {
        let known_hosts = repository.shell(&format!("echo [127.0.0.1]:{port} $(cat {host}.pub)"));
        json!({ "name": "fleet", "spec": { "url": url, "path": "fleet", "secret": secret, "known_hosts": known_hosts } })
    };
    let with = |source| {
        member.call("PUT", "/git-sources/fleet", Some(source)).expect(200);
        sync(&member)
    };
    member.post("/git-sources", source("eve", "host")).expect(201);
    assert!(sync(&member).unwrap_err().contains("Permission denied"));
    assert!(with(source("ann", "eve")).unwrap_err().contains("Host key verification failed"));
    assert_eq!(with(source("ann", "host")), Ok(commit));
    server.wait().unwrap();
}
