"""Join a project: open its link, check it, and plan and apply the changes to this machine."""
