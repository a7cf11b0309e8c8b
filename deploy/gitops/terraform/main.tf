# Manages one apply set in one region. Needs `isthmus` and `sh` on the PATH. See docs/guides/gitops.md.

terraform {
  required_version = ">= 1.4"
  required_providers {
    external = { source = "hashicorp/external" }
  }
}

variable "name" {
  description = "The apply set. Changing it deletes the objects before it creates them again."
  type        = string
}

variable "manifest" {
  description = "The objects as YAML or JSON, up to 128 KiB."
  type        = string
}

variable "environment" {
  description = "Selects the region, with ISTHMUS_CREDENTIALS, ISTHMUS_CONTEXT or ISTHMUS_IN."
  type        = map(string)
  default     = {}
}

locals {
  environment = merge(var.environment, { APPLYSET = var.name, MANIFEST = var.manifest })
  apply       = "printf %s \"$MANIFEST\" | isthmus apply -f - --applyset \"$APPLYSET\" --prune"
}

# The set's generation after an apply. Drift raises it, and the repair leaves it there, so the next plan is empty.
data "external" "planned" {
  program = concat(["env"], [for key, value in local.environment : "${key}=${value}"], ["sh", "-c", <<-SCRIPT
    report=$(${local.apply} --dry-run --output json) || { printf '%s\n' "$report" >&2; exit 1; }
    printf '%s\n' "$report" | sed -n 's/^  "generation": \([0-9]*\).*/{"generation": "\1"}/p'
  SCRIPT
  ])
}

# Only this resource deletes, and an edit never replaces it, so an edit leaves no gap.
resource "terraform_data" "set" {
  triggers_replace = var.name
  input            = merge(var.environment, { APPLYSET = var.name })

  provisioner "local-exec" {
    when        = destroy
    command     = "isthmus delete --applyset \"$APPLYSET\" || [ $? -eq 3 ]"
    environment = self.input
  }
}

resource "terraform_data" "objects" {
  triggers_replace = [terraform_data.set.id, var.environment, var.manifest, data.external.planned.result.generation]

  provisioner "local-exec" {
    command     = local.apply
    environment = local.environment
  }
}
