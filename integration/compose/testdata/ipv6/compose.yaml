# A network with IPv6, and a fixed address in it.
services:
  web:
    image: web:1
    environment: {TEXT: six}
    networks:
      default: {ipv6_address: "fd00:6::10"}
  test:
    image: busybox
    profiles: [test]
    command:
      - sh
      - -ec
      - |
        grep fd00:6:: /etc/hosts
        for try in $$(seq 30); do
          nslookup -type=aaaa web.shoal | grep fd00:6::10 && wget -qO- 'http://[fd00:6::10]/' | grep six && exit
          sleep 1
        done
        exit 1
networks:
  default:
    enable_ipv6: true
    ipam:
      config: [{subnet: "fd00:6::/64"}]
