#!/bin/bash
# ldap3 0.12.1 with rustls cannot connect to an ldaps:// URL whose host is an IPv6 address (RFC 4516
# section 2). It passes the address to rustls with its brackets, so the handshake never begins. With
# an IPv4 address it does.
#
# Output, with a server that closes each connection:
#   127.0.0.1: the handshake began
#   [::1]: invalid dns name
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"

cargo init --quiet --name probe --vcs none
cargo add --quiet ldap3@=0.12.1 --no-default-features --features sync,tls-rustls-ring
cat >src/main.rs <<'RUST'
use std::io::Read;

fn main() {
    for host in ["127.0.0.1", "[::1]"] {
        let listener = std::net::TcpListener::bind(format!("{host}:0")).unwrap();
        let url = format!("ldaps://{}", listener.local_addr().unwrap());
        let server = std::thread::spawn(move || listener.accept().unwrap().0.read(&mut [0; 4096]).unwrap());
        let error = ldap3::LdapConn::new(&url).unwrap_err().to_string();
        match server.join().unwrap() {
            0 => println!("{host}: {}", error.rsplit(": ").next().unwrap()),
            _ => println!("{host}: the handshake began"),
        }
    }
}
RUST
cargo run --quiet | tee output
[ "$(cat output)" = $'127.0.0.1: the handshake began\n[::1]: invalid dns name' ]
