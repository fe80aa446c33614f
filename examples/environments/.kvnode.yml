files:
  flags.csv: {key-template: 'flags/{flag}', value-field: enabled}
environments:
  staging:
    layers: [base, envs/staging]
    prefix: /staging/
    prune: true
  production:
    layers: [base, envs/production]
    prefix: /production/
    prune: true
    exclude: ['optional:manual/**']
