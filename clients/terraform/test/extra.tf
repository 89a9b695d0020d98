# Features that the example does not use. The test adds this file to it.

resource "novacron_image" "upload" {
  name     = "upload"
  labels   = { origin = "file" }
  file     = "disk.qcow2"
  checksum = "sha256:${filesha256("disk.qcow2")}"
}

data "novacron_image" "upload" {
  name       = "upload"
  depends_on = [novacron_image.upload]
}

resource "novacron_network" "lan" {
  name        = "lan"
  dns_servers = ["2001:DB8:0::53", "192.0.2.53"]

  link {
    type = "nat"
  }

  subnets {
    cidr     = "10.30.0.0/24"
    excluded = ["10.30.0.200-10.30.0.210", "10.30.0.9"]

    reservations {
      address = "10.30.0.7"
      project = "default"
      vm      = "spare"
    }
  }

  forwards {
    protocol  = "tcp"
    host_port = 2222
    project   = "default"
    vm        = "spare"
    port      = 22
  }
}

resource "novacron_site" "harbour" {
  name                = "harbour"
  time_zone           = "Europe/Oslo"
  maintenance_windows = ["01:00-05:00"]

  failover {
    lease_ms = 8000
  }
}

resource "novacron_volume" "scratch" {
  name         = "scratch"
  host         = var.host
  size         = "100MB"
  allow_delete = true
}

resource "novacron_vm" "spare" {
  name         = "spare"
  image        = data.novacron_image.upload.id
  cpus         = 2
  memory       = "300MB"
  disk         = "1GiB"
  running      = false
  stop_timeout = "60s"

  topology {
    cores = 2
  }

  # The number of blocks is unknown in the first plan.
  dynamic "networks" {
    for_each = novacron_network.lan.id == "" ? [] : ["lan"]
    content {
      network = networks.value
      mac     = "52:54:00:AB:CD:EF"
    }
  }

  placement {
    anti_affinity {
      selector = { tier = "db" }
      weight   = 10
    }
  }

  cloud_init {
    user_data_secret = "setup"
  }
}

resource "novacron_instance_group" "workers" {
  name         = "workers"
  size         = 1
  delete_disks = true

  template {
    image  = novacron_image.upload.id
    cpus   = 1
    memory = "128MiB"
  }

  health {
    ready_after_s = 1
  }

  spread {
    topology = "host"
  }

  autoscale {
    min    = 1
    max    = 1
    target = 80
  }
}
