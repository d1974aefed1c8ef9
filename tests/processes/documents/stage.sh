# Stubs for what the documents need and a test lacks: other machines, root and much time. Sourced before a page's commands.
# KV is the binary, STAGE is the test's directory, and PORTS are the base ports of the machines 10.0.0.1 to 10.0.0.6.

read -r -a ports <<<"$PORTS"

# Runs `kv` with local addresses. Commands that run until Ctrl-C go to the background, as if in another terminal.
kv() {
  local word i words=()
  for word in "$@"; do
    for i in 1 2 3 4 5 6; do word=${word//10.0.0.$i:7400/127.0.0.1:${ports[i - 1]}}; done
    words+=("$word")
  done
  if [ -s "$STAGE/endpoints" ]; then
    local endpoints
    endpoints=$(<"$STAGE/endpoints")
    local -x KVORUM_ENDPOINTS=${KVORUM_ENDPOINTS:-$endpoints}
    KVORUM_ENDPOINTS=${KVORUM_ENDPOINTS/127.0.0.1:7401/${endpoints%%,*}}
  fi
  case "$1 $2" in
    "dev "*) dev "${words[@]:1}" ;;
    # Few partitions keep `kv repair node` fast.
    "cluster init") "$KV" "${words[@]}" --partitions 64 ;;
    # On a busy machine an owner may be late.
    "status "* | "repair "*) patiently "$KV" "${words[@]}" ;;
    # A node that has just started may be late too.
    "cluster status") "$KV" "${words[@]}" ;;
    "cluster "* | "cert revoke") "$KV" "${words[@]}" --timeout 30s ;;
    # Wait for gossip about a bucket or token, and for the third replica of a key that is listed or explained next.
    "bucket create") "$KV" "${words[@]}" && all_know_bucket "$3" ;;
    "put k" | "auth revoke") patiently "$KV" "${words[@]}" ;;
    "put cart/"*) "$KV" "${words[@]}" && patiently owners_agree "$2" ;;
    "sim run") if [[ $* == *--seeds* ]]; then "$KV" "${words[@]/#50/2}"; else "$KV" "${words[@]}"; fi ;;
    "sim consistency") "$KV" "${words[@]}" --reads 100 ;;
    "sim replay") "$KV" sim replay "$STAND_INS/../../../$3"/found-twi*.json ;;
    "sim swarm") "$KV" "${words[@]}" --seeds 3 ;;
    # Other tests run shorter versions of these. Without a temporary directory they stop after parsing their arguments.
    "bench "* | "chaos run") (TMPDIR=/nonexistent/directory "$KV" "${words[@]}" 2>&1 || true) | grep 'cannot create' ;;
    *) "$KV" "${words[@]}" ;;
  esac
}

# Runs a command until it succeeds: people type slower than nodes start.
patiently() {
  local end=$((SECONDS + 300))
  until "$@"; do
    [ $SECONDS -lt $end ] || return 1
    sleep 0.2
  done
}

# `kv ring where` uses only its endpoint's view of the buckets.
all_know_bucket() {
  local endpoint all=${KVORUM_ENDPOINTS:-$(grep -o '[0-9a-f]\{32\}@[0-9.:]*' ~/.config/kvorum/config.toml)}
  for endpoint in ${all//,/ }; do
    patiently "$KV" ring where k --bucket "$1" --endpoint "$endpoint" >/dev/null 2>&1 || return
  done
}

# Succeeds if the owners agree on a value, on siblings, or that the default bucket has no such key.
owners_agree() {
  local code=0
  "$KV" key why "$1" >/dev/null 2>&1 || code=$?
  [[ $code == [014] ]]
}

# Where the test runs as root, so does `scp`, and the service runs as the user 10001. Elsewhere there is only one user.
is_root() { [ "$UID" = 0 ] && command -v setpriv >/dev/null; }

service() {
  if is_root; then
    # That user may not reach the checkout.
    [ -e "$STAGE/program" ] || ln "$KV" "$STAGE/program" 2>/dev/null || cp "$KV" "$STAGE/program"
    chmod a+rx "$STAGE" "$machine" "$machine"/var{,/lib}
    local KV=$STAGE/program as_user=(setpriv --reuid 10001 --regid 10001 --clear-groups)
  fi
  background node start "$machine/var/lib/kvorum"
}

background() {
  "${as_user[@]}" "$KV" "$@" </dev/null >"$STAGE/out" 2>"$STAGE/log" &
  echo $! >>"$STAGE/pids"
}

dev() {
  background dev --json --port-base 0 "$@"
  patiently [ -s "$STAGE/out" ]
  sed 's/.*"endpoints":\[\([^]]*\)\].*/\1/; s/"//g' "$STAGE/out" >"$STAGE/endpoints"
}

# `kv` is already built, and other tests run the demo.
cargo() {
  case "$*" in
    "run -- demo" | "build --profile dist --locked" | "test --workspace" | "install --path cli --locked") ;;
    "test -p kvorum-cli --test tidy") ;;
    "run --release --features planted -- sim swarm --seconds 60 --planted "*) ;;
    *) echo "cargo $*: unknown" >&2 && return 1 ;;
  esac
}
# The CI scripts would run this test again, so only check that they exist and know the step.
ci=$STAND_INS/../../../.ci
.ci/quick() { [ $# = 0 ] && [ -x "$ci/quick" ]; }
.ci/run() { [ $# -le 1 ] && [ -x "$ci/run" ] && grep -qw "${1:-test}" "$ci/run"; }

mkdir -p target/debug target/dist
printf '#!/usr/bin/env bash\n. "$STAND_INS/stage.sh"\nkv "$@"\n' >"$STAGE/kv"
chmod +x "$STAGE/kv"
ln -sf "$STAGE/kv" target/debug/kv
ln -sf "$STAGE/kv" target/dist/kv

# A machine's file system is a directory: `root@10.0.0.1:/var` is `$STAGE/10.0.0.1/var`.
scp() {
  local word words=()
  for word in "$@"; do
    case "$word" in root@*) word=$STAGE/${word#root@} word=${word/:/} ;; esac
    words+=("$word")
  done
  mkdir -p "$STAGE"/10.0.0.{1,2,3,4,5,6}/{etc/systemd/system,usr/local/bin,var/lib}
  cp "${words[@]}"
}
ssh() {
  if [ "$1" = -n ]; then shift; fi
  local machine=$STAGE/${1#root@}
  (eval "${2// \// $machine/}")
}
systemctl() {
  local pid=$machine/pid
  case "$*" in
    daemon-reload) ;;
    "stop kvorum" | "disable --now kvorum")
      kill "$(<"$pid")" 2>/dev/null || [ "$1" = disable ]
      while kill -0 "$(<"$pid")" 2>/dev/null; do sleep 0.1; done
      ;;
    "start kvorum" | "enable --now kvorum")
      grep -q '^ExecStart=/usr/local/bin/kv node start /var/lib/kvorum$' "$machine/etc/systemd/system/kvorum.service"
      service
      echo $! >"$pid"
      ;;
    "restart kvorum") systemctl stop kvorum && systemctl start kvorum ;;
    *) return 1 ;;
  esac
}
chown() {
  [ "$*" = "-R kvorum: $machine/var/lib/kvorum" ] || return
  if is_root; then command chown -R 10001:10001 "$3"; fi
}
useradd() { [ "$*" = "--system --home-dir $machine/var/lib/kvorum kvorum" ]; }
sudo() { [ "$*" = "chown -R 10001:10001 cluster/n1" ]; }
docker() { [ "$1" = run ] || [ -f "$3" ]; }
timedatectl() { [ "$*" = "set-ntp true" ] || [ "$*" = "timesync-status" ]; }

# `jq -r` for the expressions of the documents.
jq() {
  case "$2" in
    .plan) sed 's/.*"plan":"\([^"]*\)".*/\1/' ;;
    .context) sed 's/.*"context":"\([^"]*\)".*/\1/' ;;
    '.keys[].key_base64') grep -o '"key_base64":"[^"]*"' | cut -d '"' -f 4 ;;
    '.next_base64 // empty') sed -n 's/.*"next_base64":"\([^"]*\)".*/\1/p' ;;
    *) return 1 ;;
  esac
}
