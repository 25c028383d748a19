# A p2pfleet volunteer for Docker Compose or podman-compose. In a clone:
#
#     make release
#     cd nodes/volunteer
#     docker compose run --rm p2pfleet join LINK --no-start
#     docker compose up -d
#     docker compose exec p2pfleet p2pfleet status
#
# See docs/reference/install.md.

name: p2pfleet

services:
  p2pfleet:
    build:
      context: ../../dist
      dockerfile: ../nodes/volunteer/Containerfile
    image: localhost/p2pfleet-volunteer
    pull_policy: build
    command: [run]
    init: true
    restart: unless-stopped
    # Time to hand running units back.
    stop_grace_period: 1m
    volumes:
      - data:/data
    read_only: true
    tmpfs:
      - /tmp
    cap_drop:
      - ALL
    security_opt:
      - no-new-privileges:true
    logging:
      driver: json-file
      options:
        max-size: 8m
        max-file: "2"
    # 'join' takes all cores but one and half of the memory of what it sees, so set these before it.
    # cpus: 4
    # mem_limit: 4g

volumes:
  data:
