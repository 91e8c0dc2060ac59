package plain;

import org.springframework.web.bind.annotation.PathVariable;
import org.springframework.web.bind.annotation.PostMapping;
import org.springframework.web.bind.annotation.RestController;

@RestController
record InventoryController(Inventory inventory) {
    @PostMapping("/reservations/{item}")
    void reserve(@PathVariable String item) {
        inventory.reserve(item);
    }
}
