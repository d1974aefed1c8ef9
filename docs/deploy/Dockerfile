# An image of `kv`. From the root of the repository:
#   docker build -f docs/deploy/Dockerfile -t kvorum .
#   docker run -v "$PWD/cluster/n1:/var/lib/kvorum" --network host --stop-timeout 30 kvorum
FROM rust:1-slim-bookworm AS build
RUN apt-get update && apt-get install --yes --no-install-recommends make && rm -rf /var/lib/apt/lists/*
WORKDIR /src
COPY . .
# For `kv version`: --build-arg KVORUM_COMMIT=$(git rev-parse --short=12 HEAD)
ARG KVORUM_COMMIT
RUN cargo build --profile dist --locked -p kvorum-cli --bin kv

FROM debian:bookworm-slim
# For backups to an S3 store over HTTPS.
RUN apt-get update && apt-get install --yes --no-install-recommends ca-certificates && rm -rf /var/lib/apt/lists/*
COPY --from=build /src/target/dist/kv /usr/local/bin/kv
# The directory of a node has to belong to this user.
USER 10001:10001
VOLUME /var/lib/kvorum
EXPOSE 7400/udp 7401/tcp 7401/udp 7402/tcp
ENTRYPOINT ["kv"]
CMD ["node", "start", "/var/lib/kvorum"]
