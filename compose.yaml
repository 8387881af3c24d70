# A mesh of the agents in workers/ on one machine:
#
#   docker compose up -d --wait                             a Valkey, twelve agents and the web console
#   docker compose up -d --wait --scale summarizer=5        more of one kind; fewer again drains them first
#   docker compose logs console                             a login link for the console at http://127.0.0.1:8080
#   docker compose exec reader streammesh info              what they are doing
#   docker compose --profile ha up -d --wait                the same on Valkey with two replicas and three sentinels
#   docker compose --profile cluster up -d --wait           the same on a cluster of six (the single Valkey rests then)
#   docker compose --profile gateway up -d --wait --scale gateway=3      also serve the digest over HTTP, MCP and A2A
#
# Say `docker compose --profile ha down` before you change the profile: each has data of its own.
#
# Nothing is reachable from other machines. Valkey has a password, made up when it starts; on this machine, outside of the
# containers, `streammesh` and `redis-cli` need it:
#
#   export STREAMMESH_REDIS_URL="redis://streammesh:$(docker compose exec -T valkey cat /run/streammesh/password)@127.0.0.1:6379"
#
# STREAMMESH_DOCUMENTS=/folder shows the reader your documents (read-only, as /documents). STREAMMESH_PORT moves the port
# that Valkey has on this machine's loopback, STREAMMESH_NET=10.20.30 the network of the containers. STREAMMESH_MAXMEMORY is what it may hold; give STREAMMESH_MEMORY twice that.
# STREAMMESH_CONSOLE_PORT moves the console's port. The login link always names 8080 and works once. The login page takes this token:
#
#   docker compose exec console cat /run/streammesh/console-token
name: streammesh

x-hardened: &hardened
  init: true # forwards SIGTERM and reaps what a handler leaves behind
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  restart: unless-stopped
  logging:
    driver: json-file
    options: { max-size: 10m, max-file: "3" }

# No container_name and no published port on an agent: either would break --scale.
x-agent: &agent
  <<: *hardened
  image: ${STREAMMESH_IMAGE:-streammesh:local}
  build:
    context: .
    dockerfile: ops/Dockerfile
  user: "10001:10001"
  tmpfs: ["/tmp:size=64m,mode=1777"]
  environment: # never the URL that is exported for the command line outside: 127.0.0.1 is another machine in here
    STREAMMESH_REDIS_URL_FILE: /run/streammesh/url
    STREAMMESH_NAMESPACE: ${STREAMMESH_NAMESPACE:-mesh}
  volumes: ["secret:/run/streammesh:ro"]
  networks: [mesh]
  depends_on:
    valkey: { condition: service_healthy }
    # Those of the profiles, where one is chosen.
    sentinel-1: &chosen { condition: service_healthy, required: false }
    sentinel-2: *chosen
    sentinel-3: *chosen
    node-1: *chosen
    node-2: *chosen
    node-3: *chosen
    node-4: *chosen
    node-5: *chosen
    node-6: *chosen
  stop_grace_period: 45s # longer than --grace below: an agent is never killed while it hands back its work
  healthcheck: # readiness, from the file that the agent keeps fresh: 20 ms and no Redis client
    test: [CMD, python, -m, streammesh.health, /tmp/ready]
    interval: 5s
    timeout: 3s
    retries: 3
    start_period: 120s
    start_interval: 1s
  mem_limit: 512m
  cpus: 1
  pids_limit: 256

x-server: &server
  <<: *hardened
  image: valkey/valkey:9-alpine
  user: "999:1000" # the image's own valkey user, from the start instead of by a step down from root
  tmpfs: ["/tmp:size=16m,mode=1777"]
  stop_grace_period: 30s
  healthcheck: &answers # -e: while the append-only file is loading, PING is an error and so must the exit code be
    test: [CMD-SHELL, 'REDISCLI_AUTH=$$(cat /run/streammesh/password) valkey-cli --user streammesh -e ping']
    interval: 5s
    timeout: 3s
    retries: 6
    start_period: 120s
    start_interval: 1s
  mem_limit: ${STREAMMESH_MEMORY:-2gb} # above maxmemory: a rewrite of the append-only file copies what changes meanwhile
  pids_limit: 64

x-another: &another # a server that begins when the first one has made the passwords
  <<: *server
  depends_on:
    valkey: { condition: service_healthy }

x-replica: &replica
  <<: *another
  profiles: [ha]
  command: [sh, /ops/replica.sh, /run/streammesh, --appendonly, "yes", --appendfsync, everysec, --save, "", --maxmemory, "${STREAMMESH_MAXMEMORY:-1gb}", --maxmemory-policy, noeviction]

x-sentinel: &sentinel
  <<: *another
  profiles: [ha]
  command: [sh, /ops/sentinel.sh, /run/streammesh]
  healthcheck:
    <<: *answers
    test: [CMD-SHELL, 'REDISCLI_AUTH=$$(cat /run/streammesh/servers) valkey-cli -p 26379 --user servers -e sentinel ckquorum mesh']

x-node: &node
  <<: *another
  profiles: [cluster]
  command: [sh, /ops/cluster_node.sh, /run/streammesh, --appendonly, "yes", --appendfsync, everysec, --save, "", --maxmemory, "${STREAMMESH_MAXMEMORY:-1gb}", --maxmemory-policy, noeviction]
  healthcheck:
    <<: *answers
    test: [CMD-SHELL, 'REDISCLI_AUTH=$$(cat /run/streammesh/password) valkey-cli --user streammesh cluster info | grep -q cluster_state:ok']

services:
  valkey:
    <<: *server
    command:
      - sh
      - /ops/valkey.sh
      - /run/streammesh
      - --appendonly
      - "yes"
      - --appendfsync
      - everysec
      - --save
      - ""
      - --maxmemory
      - ${STREAMMESH_MAXMEMORY:-1gb}
      - --maxmemory-policy
      - noeviction # a full server refuses new tasks with a clear error; it never drops accepted ones
    ports: ["127.0.0.1:${STREAMMESH_PORT:-6379}:6379"]
    networks: { mesh: { ipv4_address: "${STREAMMESH_NET:-172.30.77}.10" }, loopback: {} }
    volumes: ["valkey:/data", "secret:/run/streammesh", "./ops:/ops:ro"]

  replica-1:
    <<: *replica
    hostname: replica-1
    networks: { mesh: { ipv4_address: "${STREAMMESH_NET:-172.30.77}.11" } }
    volumes: ["replica-1:/data", "secret:/run/streammesh", "./ops:/ops:ro"]
  replica-2:
    <<: *replica
    hostname: replica-2
    networks: { mesh: { ipv4_address: "${STREAMMESH_NET:-172.30.77}.12" } }
    volumes: ["replica-2:/data", "secret:/run/streammesh", "./ops:/ops:ro"]
  sentinel-1:
    <<: *sentinel
    hostname: sentinel-1
    networks: { mesh: { ipv4_address: "${STREAMMESH_NET:-172.30.77}.21" } }
    volumes: ["sentinel-1:/data", "secret:/run/streammesh", "./ops:/ops:ro"]
  sentinel-2:
    <<: *sentinel
    hostname: sentinel-2
    networks: { mesh: { ipv4_address: "${STREAMMESH_NET:-172.30.77}.22" } }
    volumes: ["sentinel-2:/data", "secret:/run/streammesh", "./ops:/ops:ro"]
  sentinel-3:
    <<: *sentinel
    hostname: sentinel-3
    networks: { mesh: { ipv4_address: "${STREAMMESH_NET:-172.30.77}.23" } }
    volumes: ["sentinel-3:/data", "secret:/run/streammesh", "./ops:/ops:ro"]
  node-1:
    <<: *node
    hostname: node-1
    networks: { mesh: { ipv4_address: "${STREAMMESH_NET:-172.30.77}.31" } }
    volumes: ["node-1:/data", "secret:/run/streammesh", "./ops:/ops:ro"]
  node-2:
    <<: *node
    hostname: node-2
    networks: { mesh: { ipv4_address: "${STREAMMESH_NET:-172.30.77}.32" } }
    volumes: ["node-2:/data", "secret:/run/streammesh", "./ops:/ops:ro"]
  node-3:
    <<: *node
    hostname: node-3
    networks: { mesh: { ipv4_address: "${STREAMMESH_NET:-172.30.77}.33" } }
    volumes: ["node-3:/data", "secret:/run/streammesh", "./ops:/ops:ro"]
  node-4:
    <<: *node
    hostname: node-4
    networks: { mesh: { ipv4_address: "${STREAMMESH_NET:-172.30.77}.34" } }
    volumes: ["node-4:/data", "secret:/run/streammesh", "./ops:/ops:ro"]
  node-5:
    <<: *node
    hostname: node-5
    networks: { mesh: { ipv4_address: "${STREAMMESH_NET:-172.30.77}.35" } }
    volumes: ["node-5:/data", "secret:/run/streammesh", "./ops:/ops:ro"]
  node-6:
    <<: *node
    hostname: node-6
    networks: { mesh: { ipv4_address: "${STREAMMESH_NET:-172.30.77}.36" } }
    volumes: ["node-6:/data", "secret:/run/streammesh", "./ops:/ops:ro"]

  reader:
    <<: *agent
    command: [streammesh, agent, --app, "workers.reader:agent", --slots, "8", --grace, "30", --ready-file, /tmp/ready]
    deploy: { replicas: 1 }
    environment:
      STREAMMESH_REDIS_URL_FILE: /run/streammesh/url
      STREAMMESH_NAMESPACE: ${STREAMMESH_NAMESPACE:-mesh}
      STREAMMESH_DOCUMENTS: /documents # what it may read, and nothing else
    volumes:
      - secret:/run/streammesh:ro
      - type: bind
        source: ${STREAMMESH_DOCUMENTS:-./workers}
        target: /documents
        read_only: true
        bind: { create_host_path: false } # a folder that is not there is an error, not an empty folder

  keywords:
    <<: *agent
    command: [streammesh, agent, --app, "workers.keywords:agent", --slots, "8", --grace, "30", --ready-file, /tmp/ready]
    deploy: { replicas: 2 }

  # Several, each with a method or a taste of its own: they propose, bid and vote.
  summarizer:
    <<: *agent
    command: [streammesh, agent, --app, "workers.summarizer:agent", --slots, "8", --grace, "30", --ready-file, /tmp/ready]
    deploy: { replicas: 3 }

  critic:
    <<: *agent
    command: [streammesh, agent, --app, "workers.critic:agent", --slots, "8", --grace, "30", --ready-file, /tmp/ready]
    deploy: { replicas: 3 }

  editor:
    <<: *agent
    command: [streammesh, agent, --app, "workers.editor:agent", --slots, "1", --grace, "30", --ready-file, /tmp/ready]
    deploy: { replicas: 1 }

  digest:
    <<: *agent
    command: [streammesh, agent, --app, "workers.digest:agent", --slots, "8", --grace, "30", --ready-file, /tmp/ready]
    deploy: { replicas: 2 }

  console:
    <<: *agent # the same image and hardening
    command: [streammesh, web, --host, 0.0.0.0, --port, "8080", --token-file, /run/streammesh/console-token]
    ports: ["127.0.0.1:${STREAMMESH_CONSOLE_PORT:-8080}:8080"]
    networks: [mesh, loopback]
    healthcheck:
      test: [CMD, python, -c, "import urllib.request; urllib.request.urlopen('http://127.0.0.1:8080/healthz')"]
      interval: 10s
      timeout: 5s
      retries: 3
      start_period: 120s
      start_interval: 1s

  gateway:
    <<: *agent # the same image and hardening
    profiles: [gateway]
    command: [streammesh, serve, --expose, digest, --host, 0.0.0.0, --port, "8000", --allow-host, gateway, --tokens-file, /run/streammesh/gateway-tokens, --secret-file, /run/streammesh/gateway-secret]
    deploy: { replicas: 2 }
    ports: ["127.0.0.1::8000"] # each replica gets a free port: docker compose port --index 1 gateway 8000
    networks: [mesh, loopback]
    healthcheck:
      test: [CMD, python, -c, "import urllib.request; urllib.request.urlopen('http://127.0.0.1:8000/healthz')"]
      interval: 10s
      timeout: 5s
      retries: 3
      start_period: 120s
      start_interval: 1s

networks:
  mesh:
    internal: true # no way out, and none in
    ipam: # servers know each other by address: the name of a container that is down takes ten seconds to be unknown
      config: [{ subnet: "${STREAMMESH_NET:-172.30.77}.0/24", ip_range: "${STREAMMESH_NET:-172.30.77}.128/25" }]
  loopback: # only Valkey, the console and the gateways, for their ports on this machine

volumes:
  valkey:
  replica-1:
  replica-2:
  sentinel-1:
  sentinel-2:
  sentinel-3:
  node-1:
  node-2:
  node-3:
  node-4:
  node-5:
  node-6:
  secret: # in memory: password and URL, for the containers that have it
    driver: local
    driver_opts: { type: tmpfs, device: tmpfs, o: "uid=999,gid=1000,mode=0755,size=64k" }
