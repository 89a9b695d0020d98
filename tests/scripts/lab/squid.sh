#!/bin/bash
# Runs squid in the foreground. It allows only port 443, to the user `shop` with the password `p@ss`, and
# logs to DIR/access.log. Squid drops root's rights, so all users must be able to reach DIR.
#
#   squid.sh DIR ADDRESS
#
# Port 3128 is plain. Port 3129 inspects TLS. So does 3130, with squid's default of dropping the `Upgrade` header.
set -euo pipefail
address=$2
cd "$1"

bump="ssl-bump tls-cert=$PWD/ca.pem generate-host-certificates=on"
cat >squid.conf <<END
http_port $address:3128
http_port $address:3129 $bump
http_port $address:3130 $bump name=strict
auth_param basic program /usr/lib/squid/basic_ncsa_auth $PWD/users
sslcrtd_program /usr/lib/squid/security_file_certgen
acl known proxy_auth REQUIRED
acl https port 443
acl strict myportname strict
http_access deny !https
http_access allow known
ssl_bump bump all
sslproxy_cert_error allow all
http_upgrade_request_protocols websocket allow !strict
access_log stdio:$PWD/access.log
cache_log $PWD/cache.log
pid_filename none
pinger_enable off
visible_hostname router
max_filedescriptors 1024
cache deny all
END
openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=Inspection -keyout key.pem -out ca.pem 2>/dev/null
cat key.pem >>ca.pem
echo "shop:$(openssl passwd -apr1 p@ss)" >users
chown -R proxy .
# Each instance needs its own name for its shared memory, which it removes after an interrupt.
exec /usr/sbin/squid -N -n "nc$$x$RANDOM" -f "$PWD/squid.conf"
