optimizer:
  lr: 0.01
fault: null
tags: {}
