# A project with a database VM, a group of web servers and nightly snapshots.
# The provider reads the endpoints, the CA and the token from the file in NOVACRON_CONFIG.

terraform {
  required_providers {
    novacron = {
      source = "terraform.local/novacron/novacron"
    }
  }
}

variable "host" {
  description = "Host that stores the database's volume"
  type        = string
}

variable "image_source" {
  description = "Name in the image catalogue, or URL of a qcow2 file"
  default     = "debian-12"
}

variable "image_name" {
  description = "Name of the image in the project. Change it whenever image_source changes"
  default     = "debian"
}

variable "delete_data" {
  description = "Whether destroying the resources also deletes their disks"
  default     = false
}

resource "novacron_project" "shop" {
  name        = "shop"
  description = "Online shop"

  quota {
    vms    = 10
    memory = "32GiB"
  }
}

resource "novacron_image" "debian" {
  project = novacron_project.shop.name
  name    = var.image_name
  source  = var.image_source

  # The old image can be deleted only after the group has moved to the new one.
  lifecycle {
    create_before_destroy = true
  }
}

resource "novacron_network" "shop" {
  name     = "shop"
  projects = [novacron_project.shop.name]

  link {
    type = "vxlan"
    nat  = true
  }

  subnets {
    cidr = "10.20.0.0/24"
  }
}

resource "novacron_volume" "orders" {
  project      = novacron_project.shop.name
  name         = "orders"
  host         = var.host
  size         = "2GiB"
  allow_delete = var.delete_data
}

resource "novacron_vm" "db" {
  project      = novacron_project.shop.name
  name         = "db"
  labels       = { tier = "db" }
  image        = novacron_image.debian.id
  cpus         = 1
  memory       = "1024MiB"
  delete_disks = var.delete_data

  disks {
    name   = "orders"
    volume = novacron_volume.orders.id
    size   = novacron_volume.orders.size
  }

  networks {
    network = novacron_network.shop.name
  }

  cloud_init {
    user_data = <<-EOT
      #cloud-config
      packages: [postgresql]
    EOT
  }
}

resource "novacron_instance_group" "web" {
  project      = novacron_project.shop.name
  name         = "web"
  size         = 2
  delete_disks = var.delete_data

  template {
    image  = novacron_image.debian.id
    cpus   = 1
    memory = "512MiB"

    networks {
      network = novacron_network.shop.name
    }

    cloud_init {
      user_data = <<-EOT
        #cloud-config
        packages: [nginx]
      EOT
    }
  }

  health {
    ready_after_s = 1
  }
}

resource "novacron_schedule" "nightly" {
  project  = novacron_project.shop.name
  name     = "nightly"
  cron     = "30 2 * * *"
  selector = { tier = "db" }

  action {
    kind = "snapshot"
    keep = 7
  }
}

output "db_address" {
  value = novacron_vm.db.addresses[0]
}
