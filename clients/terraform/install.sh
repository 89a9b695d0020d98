#!/bin/sh
# Installs the provider where Terraform and OpenTofu look for the current user's local providers.
#
#   clients/terraform/install.sh [PROGRAM]     by default, the one that `make terraform-provider` built
set -eu
here=$(dirname "$0")
program=${1:-$here/../../target/terraform/release/terraform-provider-novacron}
version=$(sed -n 's/^version = "\(.*\)"$/\1/p' "$here/Cargo.toml")
platform=$(uname -sm | tr 'A-Z ' 'a-z_' | sed 's/x86_64/amd64/; s/aarch64/arm64/')
folder=$HOME/.terraform.d/plugins/terraform.local/novacron/novacron/$version/$platform
mkdir -p "$folder"
install "$program" "$folder/terraform-provider-novacron"
echo "installed in $folder"
