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

   A disk's number is the number at the end of its serial number, which is its VBD's userdevice.

   The guest is harmless on a production network. It has no IP stack. It sends only unicast frames
   from its own MAC address, with the EtherType that IEEE 802 reserves for local experiments. A ping
   sends nine frames per second, and at most ten. The guest returns a ping that is addressed to it,
   at most once per timer interrupt and NIC, and ignores all other frames. */

enum { LINE_MAX = 128, NUMBERS_MAX = 5, RECORDS_MAX = 64 };
enum { ETHER_TYPE = 0x88b5, PING = 0x3f706d76, PONG = 0x21706d76 }; /* "vmp?" and "vmp!" */
enum { DATA = 0x2e706d76 }; /* "vmp." */
enum { PAYLOAD_MIN = 46, PAYLOAD_MAX = 16000, PINGS_MAX = 10, PING_INTERRUPTS = 2 };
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
    uint32_t token, size;
    bool has_returned;
} awaited;
static uint32_t data_frames;

/* Send a frame with `size` bytes of payload, whose content follows from the token. */
static void send_frame(int slot, uint32_t high, uint32_t low, uint32_t kind, uint32_t token, uint32_t size) {
    static struct packet packet;
    for (int i = 0, shift = 16; i < 3; i++, shift -= 8) {
        packet.destination[i] = high >> shift;
        packet.destination[i + 3] = low >> shift;
        packet.source[i] = slots[slot].mac_high >> shift;
        packet.source[i + 3] = slots[slot].mac_low >> shift;
    }
    packet.type[0] = ETHER_TYPE >> 8;
    packet.type[1] = ETHER_TYPE & 0xff;
    packet.kind = kind;
    packet.token = token;
    for (uint32_t i = 0; i < size - 8; i++)
        packet.pattern[i] = token + i;
    senders[slot].descriptors[0] = (struct descriptor){(uint32_t)&packet, 0, HEADERS + size, 0, 0};
    execute_request(&senders[slot]);
}

static bool is_unicast(uint32_t mac_high) { return !(mac_high & 1 << 16); }

static void handle_frame(int slot, const struct packet *packet, uint32_t size) {
    uint32_t high = mac_half(packet->source), low = mac_half(packet->source + 3);
    if (size < PAYLOAD_MIN || size > PAYLOAD_MAX || (packet->type[0] << 8 | packet->type[1]) != ETHER_TYPE ||
        mac_half(packet->destination) != slots[slot].mac_high ||
        mac_half(packet->destination + 3) != slots[slot].mac_low || !is_unicast(high))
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

static const char *run_ping(uint32_t tag, const uint32_t *numbers) {
    int slot = 0;
    while (slots[slot].kind != NIC || slots[slot].mac_high != numbers[0] || slots[slot].mac_low != numbers[1])
        if (++slot == SLOTS)
            return "the NIC is missing";
    if (numbers[4] < PAYLOAD_MIN || numbers[4] > PAYLOAD_MAX || !is_unicast(numbers[2]))
        return "the size or the destination of the frame is invalid";
    awaited.token = tag;
    awaited.size = numbers[4];
    awaited.has_returned = false;
    for (int count = 0; count < PINGS_MAX && !awaited.has_returned; count++) {
        send_frame(slot, numbers[2], numbers[3], PING, tag, numbers[4]);
        for (uint32_t sent_at = interrupts; interrupts - sent_at < PING_INTERRUPTS;) {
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
        error = run_ping(tag, numbers);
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
