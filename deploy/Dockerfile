# From the top of the repository: docker build -f deploy/Dockerfile -t verdict .
# No test builds this image: see docs/install.md.
FROM rust:1.100-bookworm AS build
RUN apt-get update && apt-get install -y --no-install-recommends python3 pkg-config libssl-dev zlib1g-dev
WORKDIR /src
COPY . .
ARG BUILD_COMMIT=unknown
RUN --mount=type=cache,target=/src/target --mount=type=cache,target=/usr/local/cargo/registry \
    python3 deploy/package.py --only tar --compression 0 --out /packages \
    && mkdir /out && tar -xf /packages/*.tar.gz -C /out --strip-components=1

FROM debian:bookworm-slim
RUN apt-get update && apt-get install -y --no-install-recommends ca-certificates libssl3 zlib1g \
    && rm -rf /var/lib/apt/lists/* \
    && useradd --uid 7401 --user-group --home-dir /var/lib/verdict verdict \
    && install -d -o verdict -g verdict /var/lib/verdict
COPY --from=build /out /usr/local
USER 7401:7401
WORKDIR /var/lib/verdict
EXPOSE 7401 7480
ENTRYPOINT ["verdict"]
CMD ["serve", "--config", "/etc/verdict/node.toml"]
