# Runs the example agents in workers/ on one machine.
#
#   docker compose up -d --wait                         start Valkey, twelve agents and the web console
#   docker compose up -d --wait --scale summarizer=5    scale one kind of agent; scaling down drains the agents first
#   docker compose logs console                         print a login link for the console at http://127.0.0.1:8080
#   docker compose exec reader streammesh info          show the state of the mesh
#   docker compose --profile ha up -d --wait            add two replicas and three sentinels
#   docker compose --profile cluster up -d --wait       use a nine-node cluster; the single Valkey stays idle
#   docker compose --profile gateway up -d --wait --scale gateway=3     also serve the digest over HTTP, MCP and A2A
#   docker compose up -d --wait --scale embedder=3 ask                  start only the profile `ask`, a document search
#   docker compose exec ask streammesh run start ask question="Can a task run twice?" --wait
#   docker compose --env-file ops/postgres.env up -d --wait             keep the history in PostgreSQL
#   docker compose exec postgres psql -c "SELECT * FROM streammesh_runs"
#
# The profiles ha and cluster have separate data. Stop one before you switch, as in `docker compose --profile ha down`.
#
# No port is reachable from other machines. Valkey generates a password when it starts. To use `streammesh` or
# `redis-cli` on the host, put the password in the URL:
#
#   export STREAMMESH_REDIS_URL="redis://streammesh:$(docker compose exec -T valkey cat /run/streammesh/password)@127.0.0.1:6379"
#
# Variables:
#
#   STREAMMESH_DOCUMENTS       a folder of your documents, mounted read-only at /documents
#   ASK_WRITER_URL             an OpenAI-compatible server for the writer, with ASK_WRITER_MODEL and ASK_WRITER_KEY
#   STREAMMESH_PORT            Valkey's port on the host's loopback interface
#   STREAMMESH_CONSOLE_PORT    the console's port on the host's loopback interface
#   STREAMMESH_NET             the first three octets of the container network, such as 10.20.30
#   STREAMMESH_MAXMEMORY       Valkey's maxmemory
#   STREAMMESH_MEMORY          the memory limit of Valkey's container; set it to 2.5 times STREAMMESH_MAXMEMORY
#   STREAMMESH_APPENDFSYNC     `everysec` is faster than the default `always`, but a power cut can lose writes
#   STREAMMESH_DURABILITY      the level in the profiles ha and cluster. With the default, `majority:2`, work resumes
#                              seconds after any one server has died. With `replicas:2`, it waits for that server
#
# The login link works once, and always shows port 8080. You can also log in with this token:
#
#   docker compose exec console cat /run/streammesh/console-token
name: streammesh

x-hardened: &hardened
  init: true # forwards SIGTERM and reaps the orphaned child processes of handlers
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  restart: unless-stopped
  logging:
    driver: json-file
    options: { max-size: 10m, max-file: "3" }

# Agents have no container_name and no published port, because either would break --scale.
x-agent: &agent
  <<: *hardened
  image: ${STREAMMESH_IMAGE:-streammesh:local}
  build:
    context: .
    dockerfile: ops/Dockerfile
  user: "10001:10001"
  tmpfs: ["/tmp:size=64m,mode=1777"]
  environment: &environment # not the host's URLs, because 127.0.0.1 in a container is the container itself
    STREAMMESH_REDIS_URL_FILE: /run/streammesh/url
    STREAMMESH_STORAGE_URL: ${STREAMMESH_COMPOSE_STORAGE_URL:-}
    STREAMMESH_NAMESPACE: ${STREAMMESH_NAMESPACE:-mesh}
  volumes: ["secret:/run/streammesh:ro"]
  networks: [mesh]
  depends_on:
    valkey: { condition: service_healthy }
    # These apply only if their profile is active.
    sentinel-1: &chosen { condition: service_healthy, required: false }
    sentinel-2: *chosen
    sentinel-3: *chosen
    node-1: *chosen
    node-2: *chosen
    node-3: *chosen
    node-4: *chosen
    node-5: *chosen
    node-6: *chosen
    node-7: *chosen
    node-8: *chosen
    node-9: *chosen
    postgres: *chosen
  stop_grace_period: 45s # longer than --grace below, so that an agent is not killed while it drains
  healthcheck: # checks the agent's ready file, which takes 20 ms and needs no Redis client
    test: [CMD, python, -m, streammesh.health, /tmp/ready]
    interval: 5s
    timeout: 3s
    retries: 3
    start_period: 120s
    start_interval: 1s
  mem_limit: 512m
  cpus: 1
  pids_limit: 256

x-ask: &ask # the agents in workers/ask, which share the index
  <<: *agent
  profiles: [ask]
  image: ${STREAMMESH_ASK_IMAGE:-streammesh-ask:local}
  build: { context: ., dockerfile: ops/Dockerfile, args: { WITH_MODEL: "yes" } }
  environment: &ask-environment
    <<: *environment
    STREAMMESH_DOCUMENTS: /documents
    ASK_INDEX: /index/index.db
    HF_HUB_CACHE: /venv/models
  volumes: ["secret:/run/streammesh:ro", "index:/index"]

x-server: &server
  <<: *hardened
  image: valkey/valkey:9-alpine
  user: "999:1000" # the image's valkey user, so that the container never runs as root
  tmpfs: ["/tmp:size=16m,mode=1777"]
  stop_grace_period: 30s
  healthcheck: &answers # -e fails the check while PING returns an error, as it does during AOF loading
    test: [CMD-SHELL, 'REDISCLI_AUTH=$$(cat /run/streammesh/password) valkey-cli --user streammesh -e ping']
    interval: 5s
    timeout: 3s
    retries: 6
    start_period: 120s
    start_interval: 1s
  mem_limit: ${STREAMMESH_MEMORY:-2560mb} # accepted work may pass maxmemory by 25 %, and an AOF rewrite may double that
  pids_limit: 64

x-another: &another # a further server, which starts after the first one has generated the passwords
  <<: *server
  depends_on:
    valkey: { condition: service_healthy }

x-replica: &replica
  <<: *another
  profiles: [ha]
  command: [sh, /ops/replica.sh, /run/streammesh, --appendonly, "yes", --appendfsync, "${STREAMMESH_APPENDFSYNC:-always}", --save, "", --maxmemory, "${STREAMMESH_MAXMEMORY:-1gb}", --maxmemory-policy, noeviction, --hash-max-listpack-value, "1024"]

x-sentinel: &sentinel
  <<: *another
  profiles: [ha]
  command: [sh, /ops/sentinel.sh, /run/streammesh]
  environment: &durability
    STREAMMESH_DURABILITY: ${STREAMMESH_DURABILITY:-}
  healthcheck:
    <<: *answers
    test: [CMD-SHELL, 'REDISCLI_AUTH=$$(cat /run/streammesh/servers) valkey-cli -p 26379 --user servers -e sentinel ckquorum mesh']

x-node: &node
  <<: *another
  profiles: [cluster]
  environment: *durability
  command: [sh, /ops/cluster_node.sh, /run/streammesh, --appendonly, "yes", --appendfsync, "${STREAMMESH_APPENDFSYNC:-always}", --save, "", --maxmemory, "${STREAMMESH_MAXMEMORY:-1gb}", --maxmemory-policy, noeviction, --hash-max-listpack-value, "1024"]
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
      - ${STREAMMESH_APPENDFSYNC:-always}
      - --save
      - ""
      - --maxmemory
      - ${STREAMMESH_MAXMEMORY:-1gb}
      - --maxmemory-policy
      - noeviction # a full server rejects new tasks with an error, and never drops accepted ones
      - --hash-max-listpack-value
      - "1024" # keeps small tasks in the compact encoding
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
  node-7:
    <<: *node
    hostname: node-7
    networks: { mesh: { ipv4_address: "${STREAMMESH_NET:-172.30.77}.37" } }
    volumes: ["node-7:/data", "secret:/run/streammesh", "./ops:/ops:ro"]
  node-8:
    <<: *node
    hostname: node-8
    networks: { mesh: { ipv4_address: "${STREAMMESH_NET:-172.30.77}.38" } }
    volumes: ["node-8:/data", "secret:/run/streammesh", "./ops:/ops:ro"]
  node-9:
    <<: *node
    hostname: node-9
    networks: { mesh: { ipv4_address: "${STREAMMESH_NET:-172.30.77}.39" } }
    volumes: ["node-9:/data", "secret:/run/streammesh", "./ops:/ops:ro"]

  postgres:
    <<: *hardened
    profiles: [postgres]
    image: postgres:17
    user: "999:1000" # the image's postgres user, who may also create the socket in the volume `secret`
    command: [sh, /ops/postgres.sh, /run/streammesh, /var/lib/postgresql/data]
    environment:
      STREAMMESH_STORAGE_URL: ${STREAMMESH_COMPOSE_STORAGE_URL:-}
      PGHOST: /run/streammesh
      PGUSER: streammesh
    network_mode: none
    volumes: ["postgres:/var/lib/postgresql/data", "secret:/run/streammesh", "./ops:/ops:ro"]
    stop_signal: SIGINT # with SIGTERM, the server waits for its clients
    stop_grace_period: 30s
    healthcheck: { <<: *answers, test: [CMD, pg_isready] }
    mem_limit: 1g
    pids_limit: 256

  reader:
    <<: *agent
    command: [streammesh, agent, --app, "workers.reader:agent", --slots, "8", --grace, "30", --ready-file, /tmp/ready]
    deploy: { replicas: 1 }
    environment:
      <<: *environment
      STREAMMESH_DOCUMENTS: /documents # the only folder that the reader may read
    volumes:
      - secret:/run/streammesh:ro
      - type: bind
        source: ${STREAMMESH_DOCUMENTS:-./workers}
        target: /documents
        read_only: true
        bind: { create_host_path: false } # fail if the folder is missing, instead of creating an empty one

  keywords:
    <<: *agent
    command: [streammesh, agent, --app, "workers.keywords:agent", --slots, "8", --grace, "30", --ready-file, /tmp/ready]
    deploy: { replicas: 2 }

  # Each of these agents has a different method or preference. They propose, bid and vote.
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

  ask:
    <<: *ask
    command: [streammesh, agent, --app, "workers.ask.workflow:agent", --grace, "30", --ready-file, /tmp/ready]
    depends_on: [embedder, lexical, semantic, sentence, writer]
    volumes:
      - secret:/run/streammesh:ro
      - index:/index
      - { type: bind, source: "${STREAMMESH_DOCUMENTS:-./docs}", target: /documents, read_only: true, bind: { create_host_path: false } }
  embedder:
    <<: *ask
    command: [streammesh, agent, --app, "workers.ask.embedder:agent", --grace, "30", --ready-file, /tmp/ready]
  lexical:
    <<: *ask
    command: [streammesh, agent, --app, "workers.ask.specialists:lexical", --grace, "30", --ready-file, /tmp/ready]
  semantic:
    <<: *ask
    command: [streammesh, agent, --app, "workers.ask.specialists:semantic", --grace, "30", --ready-file, /tmp/ready]
  sentence:
    <<: *ask
    command: [streammesh, agent, --app, "workers.ask.specialists:sentence", --grace, "30", --ready-file, /tmp/ready]
  writer:
    <<: *ask
    command: [streammesh, agent, --app, "workers.ask.writer:agent", --grace, "30", --ready-file, /tmp/ready]
    environment:
      <<: *ask-environment
      ASK_WRITER_URL: ${ASK_WRITER_URL:-}
      ASK_WRITER_MODEL: ${ASK_WRITER_MODEL:-}
      ASK_WRITER_KEY: ${ASK_WRITER_KEY:-}
    volumes: ["secret:/run/streammesh:ro"]
    extra_hosts: ["host.docker.internal:host-gateway"]
    networks: [mesh, loopback] # the only agent that can reach outside services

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
    internal: true # no traffic to or from the outside
    ipam: # servers use fixed addresses, because a DNS lookup of a stopped container takes ten seconds to fail
      config: [{ subnet: "${STREAMMESH_NET:-172.30.77}.0/24", ip_range: "${STREAMMESH_NET:-172.30.77}.128/25" }]
  loopback: # lets Valkey, the console and the gateways publish their ports on the host

volumes:
  valkey:
  index:
  postgres:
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
  node-7:
  node-8:
  node-9:
  secret: # an in-memory volume for the generated passwords and the URL
    driver: local
    driver_opts: { type: tmpfs, device: tmpfs, o: "uid=999,gid=1000,mode=0755,size=64k" }
