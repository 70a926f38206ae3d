# What .ci/run and .ci/before-release share: the folder $work, and the steps that install programs.

source .ci/steps.sh
work=$(mktemp -d)
trap 'end_steps; rm -rf "$work"' EXIT
export PIP_DISABLE_PIP_VERSION_CHECK=1 PIP_NO_COMPILE=1 RAY_USAGE_STATS_ENABLED=0

# Hundreds of Python processes follow, and without bytecode each of them takes three times as long to start: keep it,
# but only of what is imported, and outside the checkout.
unset PYTHONDONTWRITEBYTECODE
export PYTHONPYCACHEPREFIX=$work/bytecode
export PATH=$PATH:$work/unpacked/usr/bin:$work/unpacked/usr/sbin:$work/minio/bin:$work/garage/bin

# The dashboard is tested in a real browser, and the metrics with a real Prometheus. The latter is only unpacked, since
# its package starts a service; so are etcd, beside which the gateway is measured, and nginx, behind which it is tested.
install_from_debian() {
  local pair packages=()
  if hash chromium prometheus systemd-analyze curl git npm wrk etcd nginx ip strace 2>/dev/null; then return; fi
  apt-get -qq update
  # Each pair is PROGRAM:PACKAGE.
  for pair in curl:curl git:git npm:npm wrk:wrk ip:iproute2 strace:strace chromium:chromium systemd-analyze:systemd; do
    command -v "${pair%:*}" >/dev/null || packages+=("${pair#*:}")
  done
  if ((${#packages[@]})); then
    DEBIAN_FRONTEND=noninteractive apt-get -qq install --no-install-recommends "${packages[@]}" >/dev/null
  fi
  cd "$work"
  for pair in etcd:etcd-server nginx:nginx prometheus:prometheus; do
    if ! command -v "${pair%:*}" >/dev/null; then
      apt-get -qq -o APT::Sandbox::User=root download "${pair#*:}"
      dpkg -x "${pair#*:}"_*.deb unpacked
    fi
  done
}

from_conda_forge() {  # FOLDER PACKAGE
  micromamba create --quiet --yes --root-prefix "$work/mamba" --prefix "$work/$1" \
    --override-channels --channel conda-forge "$2"
}

# Object stores are tested with two real S3 servers.
install_s3_servers() {
  local pair
  for pair in minio:minio-server=2025.01.20.14.49.07 garage:garage=2.2.0; do  # PROGRAM:PACKAGE
    if command -v "${pair%:*}" >/dev/null; then continue; fi
    if ! command -v micromamba >/dev/null; then
      echo "Neither ${pair%:*} nor micromamba is in PATH. Install one: conda-forge has ${pair#*:}." >&2
      return 1
    fi
    from_conda_forge "${pair%:*}" "${pair#*:}"
  done
}

# The pip of Python 3.11 takes more than twice the processor time of today's to choose versions.
new_environment() {
  python3 -m venv "$work/newcomer"
  "$work/newcomer/bin/pip" install --quiet --upgrade pip
}

# A Python that was built without profile-guided optimization, as pyenv builds it, is slower. Then the environment gets
# conda-forge's build of the very same version, and keeps its packages. The demo and the lowest versions run on the
# machine's own Python in any case; with KEEP_PYTHON=1 everything does.
use_an_optimized_python() {
  local version options
  version=$(python -c 'import platform; print(platform.python_version())')
  options=$(python -c 'import sysconfig; print(sysconfig.get_config_var("CONFIG_ARGS"))')
  if [[ -z ${KEEP_PYTHON:-} && $options != *--enable-optimizations* ]] && command -v micromamba >/dev/null &&
    from_conda_forge python "python=$version"; then
    rm "$work"/newcomer/bin/python{,3,"${version%.*}"}
    "$work/python/bin/python" -m venv --without-pip "$work/newcomer"
  fi
  python -VV
}
