# Not run: this action has never run on GitHub.
name: Prepare the container
description: Adds to Rust's Debian image what .ci/setup expects and does not install itself.

runs:
  using: composite
  steps:
    # Git refuses a checkout that belongs to another user, and pip keeps no cache in such a home folder.
    - name: Take over the checkout and the home folder
      shell: bash
      run: chown root . ~

    # Maven ignores HOME, which the runner changes. The scripts and the cache use HOME.
    - name: Link Maven's folder
      shell: bash
      run: mkdir -p ~/.m2 && ln -sT ~/.m2 /root/.m2

    - name: Install ps and zstd
      shell: bash
      run: apt-get update -qq && DEBIAN_FRONTEND=noninteractive apt-get install -y -qq procps zstd

    - uses: actions/setup-node@v6
      with:
        node-version: 26
        package-manager-cache: false

    - uses: actions/setup-java@v5
      with:
        distribution: temurin
        java-version: 25

    - uses: mamba-org/setup-micromamba@d7c9bd84e824b79d2af72a2d4196c7f4300d3476 # v3.0.0
      with:
        init-shell: none

    # Debian's are too old.
    - name: Install Python and Maven
      shell: bash
      run: |
        micromamba create -qy --override-channels -c conda-forge -p /opt/python "python=$(cat .python-version)"
        echo /opt/python/bin >>"$GITHUB_PATH"
        maven=apache-maven-3.10.3
        curl -fsSL "https://repo.maven.apache.org/maven2/org/apache/maven/apache-maven/${maven##*-}/$maven-bin.tar.gz" | tar -xz -C /opt
        echo "/opt/$maven/bin" >>"$GITHUB_PATH"
