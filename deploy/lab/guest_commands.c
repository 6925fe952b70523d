/* The commands of the guest that `vmpool validate` runs. guest.c includes this file, and calls
   serve_commands instead of ticking if it has the argument vmpool.commands.

   vmpool/validation/guest.py sends requests on the serial console. All numbers are decimal:

     @TAG VERB NUMBER...*CHECKSUM
     =TAG ok WORD...*CHECKSUM        or        =TAG error TEXT*CHECKSUM

   The checksum covers the bytes between the first character and the asterisk. An incomplete or
   damaged request is ignored, and the driver repeats it. Every request is idempotent.

     clock                                the boot ID, and the uptime in ms
     status                               the same, the number of CPUs, and one word for each device:
                                          disk:NUMBER:SECTORS or nic:MAC_HIGH:MAC_LOW
     write DISK SECTOR COUNT OWNER FIRST  write COUNT records, 64 KiB apart, and flush the disk
     read DISK SECTOR COUNT OWNER         the number of each record, as read_record returns it
     ping SOURCE DESTINATION SIZE         1 if a frame with SIZE bytes of payload has returned, else
                                          0. Each MAC address is two numbers of 24 bits
     probe SOURCE DESTINATION TYPE        the same for a small frame with the EtherType of ARP, IPv4
                                          or IPv6

   A disk's number is the number at the end of its serial number, which is its VBD's userdevice.

   The guest is harmless on a production network. It has no IP stack, and sends only from its own
   MAC address. A ping is a unicast frame with the EtherType that IEEE 802 reserves for local
   experiments. A probe claims no address that another machine could have (see send_probe). One
   command sends at most ten frames. The guest returns a ping or a probe that is addressed to it, at
   most once per timer interrupt and NIC, and ignores all other frames. */

enum { LINE_MAX = 128, NUMBERS_MAX = 5, RECORDS_MAX = 64 };
enum { ETHER_TYPE = 0x88b5, PING = 0x3f706d76, PONG = 0x21706d76 }; /* "vmp?" and "vmp!" */
enum { DATA = 0x2e706d76 }; /* "vmp." */
enum { PAYLOAD_MIN = 46, PAYLOAD_MAX = 16000, TIMEOUT_INTERRUPTS = 20, PING_INTERRUPTS = 2 };
enum { ARP = 0x0806, IPV4 = 0x0800, IPV6 = 0x86dd };
/* Three frames per second. A switch with ARP inspection may disable a port that sends over 15. */
enum { ARP_INTERRUPTS = 6 };
/* The receive buffers of each PCI slot. They end at 40 MiB. */
enum { BUFFERS = 8 * MIB, BUFFER_COUNT = 64, BUFFER_SIZE = 4 * PAGE };

struct __attribute__((packed)) packet {
    uint8_t virtio_header[10], destination[6], source[6], type[2];
    uint32_t kind, token;
    uint8_t pattern[PAYLOAD_MAX - 8];
};
enum { HEADERS = 10 + 14 };

static uint32_t boot_id;

/* --- responses */

static uint16_t response_sum;

static void respond(const char *text) {
    for (; *text; text++) {
        response_sum = 31 * response_sum + *text;
        print_byte(*text);
    }
}

static void respond_number(const char *prefix, uint32_t number) {
    char text[11];
    text[10] = 0;
    respond(prefix);
    respond(format_number(text + 10, number));
}

/* --- devices */

static struct {
    uint32_t kind;
    uint32_t number; /* of a disk */
    uint32_t mac_high, mac_low, answered_at; /* of a NIC */
    uint16_t received;
} slots[SLOTS];

static uint32_t mac_half(const uint8_t *bytes) { return bytes[0] << 16 | bytes[1] << 8 | bytes[2]; }

static struct packet *buffer_at(int slot, uint32_t index) {
    return (struct packet *)(BUFFERS + (slot * BUFFER_COUNT + index) * BUFFER_SIZE);
}

static void open_nic(int slot) {
    struct device *nic = device_at(slot);
    uint8_t mac[6];
    for (int i = 0; i < 6; i++)
        mac[i] = in8(nic->io + CONFIG + i);
    slots[slot].mac_high = mac_half(mac);
    slots[slot].mac_low = mac_half(mac + 3);
    slots[slot].received = 0;
    for (int i = 0; i < BUFFER_COUNT; i++) {
        nic->descriptors[i] = (struct descriptor){(uint32_t)buffer_at(slot, i), 0, BUFFER_SIZE, IS_DEVICE_WRITABLE, 0};
        submit(nic, i);
    }
}

static void open_disk(int slot) {
    static char serial[21];
    for (int i = 0; i < 20; i++)
        serial[i] = 0;
    request_disk(device_at(slot), DISK_GET_ID, 0, serial, 20);
    uint32_t number = 0;
    for (const char *next = serial; *next; next++)
        number = *next >= '0' && *next <= '9' ? 10 * number + *next - '0' : 0;
    slots[slot].number = number;
}

/* Release the unplugged devices, and initialize the new ones. */
static void scan_devices(uint32_t memory_kib) {
    release_devices();
    for (int slot = 0; slot < SLOTS; slot++) {
        uint32_t kind = slots[slot].kind = read_pci(slot, 0, 0);
        if (kind == NIC && !devices[slot].io)
            open_nic(slot);
        if (kind == DISK && !devices[slot].io)
            open_disk(slot);
        if (kind == BALLOON)
            fill_balloon(slot, memory_kib / 4);
    }
}

/* --- Ethernet frames */

static struct {
    uint32_t type, token, size, mac_high, mac_low;
    bool has_returned;
} awaited;
static uint32_t data_frames;

static struct packet outgoing;

/* Store a number of at most 4 bytes in network byte order, and return the position after it. */
static uint8_t *put(uint8_t *next, int bytes, uint32_t value) {
    while (bytes--)
        *next++ = value >> 8 * bytes;
    return next;
}

static uint8_t *put_mac(uint8_t *next, uint32_t high, uint32_t low) { return put(put(next, 3, high), 3, low); }

static void send_outgoing(int slot, uint32_t high, uint32_t low, uint32_t type, uint32_t size) {
    put_mac(outgoing.destination, high, low);
    put_mac(outgoing.source, slots[slot].mac_high, slots[slot].mac_low);
    put(outgoing.type, 2, type);
    senders[slot].descriptors[0] = (struct descriptor){(uint32_t)&outgoing, 0, HEADERS + size, 0, 0};
    execute_request(&senders[slot]);
}

/* Send a frame with `size` bytes of payload, whose content follows from the token. */
static void send_frame(int slot, uint32_t high, uint32_t low, uint32_t kind, uint32_t token, uint32_t size) {
    outgoing.kind = kind;
    outgoing.token = token;
    for (uint32_t i = 0; i < size - 8; i++)
        outgoing.pattern[i] = token + i;
    send_outgoing(slot, high, low, ETHER_TYPE, size);
}

/* A probe ends with a marker: the addressee's MAC address, and 192.0.2.0 for a request or
   192.0.2.255 for a response. In ARP, these are the two target fields. */
enum { MARKER_SIZE = 10, MARKER_PREFIX = 0xc00002, PROBE_REQUEST = 0, PROBE_RESPONSE = 255 };
enum { UDP = 17, UDP_SIZE = 8 + MARKER_SIZE, SOURCE_PORT = 61000, DISCARD_PORT = 9, HOP_LIMIT = 64 };

/* Return the marker's offset in the payload, or 0 if no probe has this EtherType. */
static uint32_t marker_offset(uint32_t type) { return type == ARP ? 18 : type == IPV4 ? 28 : type == IPV6 ? 48 : 0; }

/* Return the Internet checksum (RFC 1071) of `sum` and an even number of bytes. */
static uint16_t internet_checksum(const uint8_t *bytes, int count, uint32_t sum) {
    for (int i = 0; i < count; i += 2)
        sum += bytes[i] << 8 | bytes[i + 1];
    return 0xffff - sum % 0xffff;
}

/* Store the IPv6 link-local address that belongs to a MAC address (RFC 4291, appendix A). */
static void put_link_local(uint8_t *address, uint32_t high, uint32_t low) {
    put(address, 2, 0xfe80);
    put(put(put(address + 8, 3, high ^ 0x020000), 2, 0xfffe), 3, low);
}

/* Send a well-formed frame, because bridges and switches drop any other.

   ARP and IPv4 have the sender 0.0.0.0, like an address probe (RFC 5227) and a DHCP client. IPv6 has
   the link-local address of the NIC's own MAC address. An ARP request is broadcast and an IPv6
   request is multicast, because guests need both to find each other. All other frames are unicast. */
static void send_probe(int slot, uint32_t high, uint32_t low, uint32_t type, uint32_t kind) {
    uint8_t *header = (uint8_t *)&outgoing + HEADERS, *marker = header + marker_offset(type), *udp = marker - 8;
    uint32_t size = type == IPV6 ? 40 + UDP_SIZE : PAYLOAD_MIN;
    for (uint32_t i = 0; i < size; i++)
        header[i] = 0;
    put(put(put_mac(marker, high, low), 3, MARKER_PREFIX), 1, kind);
    if (type != ARP)
        put(put(put(udp, 2, SOURCE_PORT), 2, DISCARD_PORT), 2, UDP_SIZE);
    if (type == ARP) {
        put(put(header, 4, 1 << 16 | IPV4), 4, 0x06040001); /* Ethernet, the address sizes, "request" */
        put_mac(header + 8, slots[slot].mac_high, slots[slot].mac_low);
        if (kind == PROBE_REQUEST)
            high = low = 0xffffff;
    } else if (type == IPV4) {
        put(header, 4, 0x45 << 24 | (20 + UDP_SIZE));
        put(header + 8, 2, HOP_LIMIT << 8 | UDP);
        put(header + 16, 4, 0xffffffff);
        put(header + 10, 2, internet_checksum(header, 20, 0));
    } else {
        put(put(header, 4, 6 << 28), 4, UDP_SIZE << 16 | UDP << 8 | HOP_LIMIT);
        put_link_local(header + 8, slots[slot].mac_high, slots[slot].mac_low);
        if (kind == PROBE_REQUEST) {
            put(header + 24, 2, 0xff02); /* ff02::1, all nodes */
            header[39] = 1;
            high = 0x333300, low = 1;
        } else {
            put_link_local(header + 24, high, low);
        }
        put(udp + 6, 2, internet_checksum(header + 8, 32 + UDP_SIZE, UDP + UDP_SIZE));
    }
    send_outgoing(slot, high, low, type, size);
}

static bool is_unicast(uint32_t mac_high) { return !(mac_high & 1 << 16); }

static bool is_own_mac(int slot, const uint8_t *mac) {
    return mac_half(mac) == slots[slot].mac_high && mac_half(mac + 3) == slots[slot].mac_low;
}

static void handle_probe(int slot, uint32_t high, uint32_t low, uint32_t type, const uint8_t *marker) {
    if (!is_own_mac(slot, marker) || mac_half(marker + 6) != MARKER_PREFIX)
        return;
    if (marker[9] == PROBE_RESPONSE && type == awaited.type && high == awaited.mac_high && low == awaited.mac_low)
        awaited.has_returned = true;
    if (marker[9] == PROBE_REQUEST && slots[slot].answered_at != interrupts) {
        slots[slot].answered_at = interrupts;
        send_probe(slot, high, low, type, PROBE_RESPONSE);
    }
}

static void handle_frame(int slot, const struct packet *packet, uint32_t size) {
    uint32_t high = mac_half(packet->source), low = mac_half(packet->source + 3);
    uint32_t type = packet->type[0] << 8 | packet->type[1], offset = marker_offset(type);
    if (size > PAYLOAD_MAX || !is_unicast(high))
        return;
    if (offset && size >= offset + MARKER_SIZE)
        handle_probe(slot, high, low, type, (const uint8_t *)packet + HEADERS + offset);
    if (size < PAYLOAD_MIN || type != ETHER_TYPE || !is_own_mac(slot, packet->destination))
        return;
    for (uint32_t i = 0; i < size - 8; i++)
        if (packet->pattern[i] != (uint8_t)(packet->token + i))
            return;
    data_frames += packet->kind == DATA;
    if (packet->kind == PONG && packet->token == awaited.token && size == awaited.size)
        awaited.has_returned = true;
    if (packet->kind == PING && slots[slot].answered_at != interrupts) {
        slots[slot].answered_at = interrupts;
        send_frame(slot, high, low, PONG, packet->token, size);
    }
}

/* Handle the received frames. The limit keeps a flood from starving the console. */
static void receive_frames(void) {
    for (int slot = 0; slot < SLOTS; slot++) {
        struct device *nic = &devices[slot];
        for (int count = 0; slots[slot].kind == NIC && nic->io && count < 16 * BUFFER_COUNT; count++) {
            if (nic->done->count == slots[slot].received)
                break;
            /* Each entry is the index of a descriptor and the number of bytes in its buffer. */
            volatile uint32_t *entry = (volatile uint32_t *)nic->done + 1 + 2 * (slots[slot].received++ % nic->length);
            asm volatile("" ::: "memory");
            handle_frame(slot, buffer_at(slot, entry[0]), entry[1] - HEADERS);
            submit(nic, entry[0]);
        }
    }
}

/* Implement vmpool.sends, which the guest of `vmpool validate` never has. */
static void send_forever(uint32_t frames_per_interrupt, uint32_t memory_kib) {
    enum { INTERRUPTS = 18, FRAME_BYTES = 1024 };
    int from = -1, to = -1;
    scan_devices(memory_kib);
    for (int slot = SLOTS - 1; slot >= 0; slot--)
        if (slots[slot].kind == NIC)
            to = from, from = slot;
    is_busy_waiting = true;
    while (to >= 0) {
        uint32_t started_at = interrupts;
        data_frames = 0;
        /* The bridge learns the receiver's port, and passes the data to no other. */
        send_frame(to, slots[from].mac_high, slots[from].mac_low, PONG, 0, PAYLOAD_MIN);
        while (interrupts - started_at < INTERRUPTS) {
            for (uint32_t i = 0; i < frames_per_interrupt; i++)
                send_frame(from, slots[to].mac_high, slots[to].mac_low, DATA, i, FRAME_BYTES - 14);
            wait_for_events();
            receive_frames();
        }
        print("received ");
        print_number(data_frames);
        print("\n");
    }
}

/* --- commands. Each returns the text of its error, or 0 after it has responded. */

static const char *run_status(bool has_devices) {
    respond_number(" ok ", boot_id);
    respond_number(" ", read_uptime_ms());
    if (!has_devices)
        return 0;
    respond_number(" ", count_cpus());
    for (int slot = 0; slot < SLOTS; slot++) {
        if (slots[slot].kind == DISK) {
            respond_number(" disk:", slots[slot].number);
            respond_number(":", in32(devices[slot].io + CONFIG));
        }
        if (slots[slot].kind == NIC) {
            respond_number(" nic:", slots[slot].mac_high);
            respond_number(":", slots[slot].mac_low);
        }
    }
    return 0;
}

static const char *run_records(bool is_write, const uint32_t *numbers) {
    static uint32_t found[RECORDS_MAX];
    uint32_t sector = numbers[1], count = numbers[2], owner = numbers[3], first = numbers[4];
    struct device *disk = 0;
    for (int slot = 0; slot < SLOTS; slot++)
        if (slots[slot].kind == DISK && slots[slot].number == numbers[0])
            disk = &devices[slot];
    if (!disk)
        return "the disk is missing";
    uint32_t sectors = in32(disk->io + CONFIG), step = SPREAD_BLOCK / SECTOR;
    if (!count || count > RECORDS_MAX || sector >= sectors || (count - 1) * step >= sectors - sector)
        return "the records do not fit on the disk";
    disk_errors = 0;
    for (uint32_t i = 0; i < count; i++)
        if (is_write)
            write_record(disk, sector + i * step, first + i, owner);
        else
            found[i] = read_record(disk, sector + i * step, owner);
    if (is_write)
        request_disk(disk, DISK_FLUSH, 0, 0, 0);
    if (disk_errors)
        return is_write ? "a write to the disk has failed" : "a read from the disk has failed";
    respond(" ok");
    for (uint32_t i = 0; !is_write && i < count; i++)
        respond_number(" ", found[i]);
    return 0;
}

static const char *run_ping(uint32_t tag, const uint32_t *numbers, uint32_t type, uint32_t size) {
    int slot = 0;
    while (slots[slot].kind != NIC || slots[slot].mac_high != numbers[0] || slots[slot].mac_low != numbers[1])
        if (++slot == SLOTS)
            return "the NIC is missing";
    if (size < PAYLOAD_MIN || size > PAYLOAD_MAX || !is_unicast(numbers[2]) || (type != ETHER_TYPE && !marker_offset(type)))
        return "the size, the type or the destination of the frame is invalid";
    awaited = (typeof(awaited)){type, tag, size, numbers[2], numbers[3], false};
    uint32_t interval = type == ARP ? ARP_INTERRUPTS : PING_INTERRUPTS;
    for (uint32_t waited = 0; waited < TIMEOUT_INTERRUPTS && !awaited.has_returned; waited += interval) {
        if (type == ETHER_TYPE)
            send_frame(slot, numbers[2], numbers[3], PING, tag, size);
        else
            send_probe(slot, numbers[2], numbers[3], type, PROBE_REQUEST);
        /* The wait continues after the response, which limits the rate of consecutive commands. */
        for (uint32_t sent_at = interrupts; interrupts - sent_at < interval;) {
            wait_for_events();
            receive_frames();
        }
    }
    respond_number(" ok ", awaited.has_returned);
    return 0;
}

/* --- requests */

static uint32_t parse_number(const char **text) {
    uint32_t value = 0;
    for (; **text >= '0' && **text <= '9'; ++*text)
        value = 10 * value + **text - '0';
    return value;
}

static bool starts_with(const char *text, const char *word) {
    while (*word && *text == *word)
        text++, word++;
    return !*word;
}

/* Execute a request, which is the text after the "@", and print the response. */
static void handle_request(const char *line, uint32_t memory_kib) {
    uint16_t sum = 0;
    const char *next = line;
    for (; *next && *next != '*'; next++)
        sum = 31 * sum + *next;
    if (!*next++ || !*next || parse_number(&next) != sum || *next)
        return;
    static uint32_t numbers[NUMBERS_MAX];
    uint32_t tag = parse_number(&line);
    const char *verb = line, *error = "the command is unknown";
    for (line += *line == ' '; *line >= 'a' && *line <= 'z'; line++) {
    }
    for (int i = 0; i < NUMBERS_MAX; i++) {
        line += *line == ' ';
        numbers[i] = parse_number(&line);
    }
    if (!starts_with(verb, " clock"))
        scan_devices(memory_kib);
    print("=");
    response_sum = 0;
    respond_number("", tag);
    if (starts_with(verb, " clock") || starts_with(verb, " status"))
        error = run_status(starts_with(verb, " status"));
    if (starts_with(verb, " write") || starts_with(verb, " read"))
        error = run_records(starts_with(verb, " write"), numbers);
    if (starts_with(verb, " ping"))
        error = run_ping(tag, numbers, ETHER_TYPE, numbers[4]);
    if (starts_with(verb, " probe"))
        error = run_ping(tag, numbers, numbers[4], PAYLOAD_MIN);
    if (error) {
        respond(" error ");
        respond(error);
    }
    print("*");
    print_number(response_sum);
    print("\n");
}

static void serve_commands(uint32_t memory_kib) {
    enum { SCAN_INTERRUPTS = 4 };
    static char line[LINE_MAX];
    boot_id = cycles(); /* The firmware never takes the same number of cycles twice. */
    is_serving = true;
    /* Let console input end a halt. */
    out8(COM1 + 4, 0x0b);
    out8(COM1 + 1, 1);
    out8(0x21, 0xee);
    print("vmpool validation guest\n");
    for (uint32_t length = LINE_MAX, scanned_at = -SCAN_INTERRUPTS;;) {
        if (interrupts - scanned_at >= SCAN_INTERRUPTS) {
            scanned_at = interrupts;
            scan_devices(memory_kib);
        }
        receive_frames();
        /* A length of LINE_MAX means that the input is not part of a request. */
        while (has_input()) {
            char byte = in8(COM1);
            if (byte == '@') {
                length = 0;
            } else if (length < LINE_MAX && (byte == '\n' || byte == '\r')) {
                line[length] = 0;
                length = LINE_MAX;
                handle_request(line, memory_kib);
            } else if (length < LINE_MAX) {
                line[length++] = byte;
            }
        }
        wait_for_events();
    }
}
