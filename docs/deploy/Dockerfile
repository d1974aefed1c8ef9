# An image of `kv`. From the root of the repository:
#   docker build -f docs/deploy/Dockerfile -t kvorum .
#   docker run -v "$PWD/cluster/n1:/var/lib/kvorum" --network host --stop-timeout 30 kvorum
FROM rust:1.100-slim-bookworm AS build
RUN apt-get update && apt-get install --yes --no-install-recommends make python3
WORKDIR /src
COPY . .
# For `kv version`: --build-arg KVORUM_COMMIT=$(git rev-parse --short=12 HEAD)
ARG KVORUM_COMMIT
RUN cargo build --profile dist --locked && python3 cli/packaging/notices.py >NOTICES && cli/packaging/image-files target/dist/kv NOTICES /files

# kv, with files from the Debian packages libc6, dash and ca-certificates. `just dist` supplies them itself, and skips the stage above.
FROM scratch AS files
COPY --from=build /files /

FROM scratch
COPY --from=files /root /
# The directory of a node has to belong to this user.
COPY --from=files --chown=10001:10001 /volume /var/lib/kvorum
USER 10001:10001
ENV PATH=/usr/local/bin:/bin
WORKDIR /var/lib/kvorum
VOLUME /var/lib/kvorum
EXPOSE 7400/udp 7401/tcp 7401/udp 7402/tcp
ENTRYPOINT ["kv"]
CMD ["node", "start", "/var/lib/kvorum"]
