description: a project of a flodl user
cluster:
  controller:
    host: head.lab
    port: 1337
    path: /srv/train
    docker: cuda
    join:
      min_rank_start: 4
      target_ranks: 6
      join_timeout: 300
      max_join_timeout: 900
      start: hybrid
      discovery: false
  workers:
    - host: gpu-a
      ranks: [0, 1]
      local_devices: [0, 1]
      nccl_socket_ifname: eth0
      path: /srv/train
      arch: precompiled/cu128
      data_path: /data/imagenet
    - host: gpu-b
      ranks: [2, 3]
      local_devices: all
      nccl_socket_ifname: eth0
      path: /srv/train
      tunnel: false
      gpu_ram_share: 0.5
      env: {NCCL_DEBUG: WARN}
      ssh: {target: gpu-b.lab, port: 2222, user: trainer, identity_file: ~/.ssh/key, options: [ProxyJump=door]}
  env: {NCCL_P2P_DISABLE: "1"}
  gpu_ram_share: 0.25
commands:
  train:
    cluster: true
    run: cargo run --release
