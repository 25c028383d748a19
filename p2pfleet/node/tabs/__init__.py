"""Browser tabs at a node: the owner's paired devices, and visitors of a project's page."""
