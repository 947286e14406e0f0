# Tests an application on a rootless knarr cluster. Copy it to .github/workflows/, and see
# docs/install/ci.md. This workflow has not been run on GitHub.
name: Test on knarr

on: [push, pull_request]

permissions:
  contents: read

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    env:
      # Repository variables: the Git URL of knarr's source, and a commit of it.
      SOURCE_URL: ${{ vars.KNARR_SOURCE_URL }}
      SOURCE_COMMIT: ${{ vars.KNARR_SOURCE_COMMIT }}
    steps:
    - uses: actions/checkout@v4

    # There are no prebuilt downloads, so the first run builds knarr.
    - name: Restore knarr
      id: cache
      uses: actions/cache/restore@v4
      with:
        path: ~/knarr/bin
        key: knarr-${{ runner.arch }}-${{ env.SOURCE_COMMIT }}
    - name: Build knarr
      if: steps.cache.outputs.cache-hit != 'true'
      env:
        AWS_LC_SYS_NO_JITTER_ENTROPY: "1"
      run: |
        rustup toolchain install stable --profile minimal
        cargo +stable install --locked --root ~/knarr \
          --git "${SOURCE_URL:?}" --rev "${SOURCE_COMMIT:?}" knarr
    - name: Cache knarr
      if: steps.cache.outputs.cache-hit != 'true'
      uses: actions/cache/save@v4
      with:
        path: ~/knarr/bin
        key: ${{ steps.cache.outputs.cache-primary-key }}

    - name: Prepare the runner
      run: |
        sudo install ~/knarr/bin/knarr /usr/local/bin/
        # Ubuntu allows user namespaces only to programs with such an AppArmor profile.
        echo 'abi <abi/4.0>, profile knarr "/usr/local/bin/knarr" flags=(unconfined) { userns, }' |
          sudo tee /etc/apparmor.d/knarr
        sudo apparmor_parser -r /etc/apparmor.d/knarr
        # Subordinate IDs, for images with several users.
        sudo apt-get update
        sudo apt-get install -y uidmap dbus-user-session
        grep -q "^$USER:" /etc/subuid ||
          sudo usermod --add-subuids 1000000-1065535 --add-subgids 1000000-1065535 "$USER"
        # The user's systemd delegates the cgroups that enforce resource limits.
        sudo loginctl enable-linger "$USER"
        sudo systemctl start "user@$UID.service"
        knarr check host

    - name: Create a cluster
      run: knarr create cluster -p 8080:80

    # Replace these two steps with your own. Here deploy/ has the Deployment app, a Service, and
    # an Ingress for app.localhost.
    - name: Deploy
      run: |
        docker build -t app:ci .
        knarr images load app:ci
        knarr kubectl apply -f deploy/
        knarr kubectl rollout status deployment/app --timeout 2m
    - name: Test
      run: curl --fail --retry 10 --retry-delay 1 --retry-all-errors http://app.localhost:8080/

    - name: Explain a failure
      if: failure()
      run: |
        knarr why namespace/default || true
        knarr support-bundle knarr-support.tar.gz
    - if: failure()
      uses: actions/upload-artifact@v4
      with:
        name: knarr-support
        path: knarr-support.tar.gz

    - name: Delete the cluster
      if: always()
      run: knarr delete cluster --yes
