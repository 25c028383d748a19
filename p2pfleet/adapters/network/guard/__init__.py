"""Protection from untrusted peers: resource limits, bans and admission."""
