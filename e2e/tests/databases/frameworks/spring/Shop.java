package shop;

import jakarta.persistence.*;
import jakarta.servlet.http.HttpServletRequest;
import java.util.List;
import java.util.Objects;
import org.springframework.beans.factory.annotation.Autowired;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.http.HttpStatus;
import org.springframework.stereotype.Component;
import org.springframework.transaction.annotation.Propagation;
import org.springframework.transaction.annotation.Transactional;
import org.springframework.transaction.interceptor.TransactionAspectSupport;
import org.springframework.web.bind.annotation.*;
import org.springframework.web.server.ResponseStatusException;

@SpringBootApplication
public class Shop {
    public static void main(String[] args) {
        SpringApplication.run(Shop.class, args);
    }
}

@Entity
@Table(name = "customers")
class Customer {
    @Id long id;
    String lastItem;

    void setLastItem(String item) {
        lastItem = item;
    }
}

@Entity
@Table(name = "invoices")
class Invoice {
    @Id @GeneratedValue(strategy = GenerationType.IDENTITY) Long id;
    String item;

    Invoice() {}

    Invoice(String item) {
        this.item = item;
    }
}

// GUIDE: class Outbox

// GUIDE: class PyramidController

@Component
class Orders {
    @PersistenceContext EntityManager entityManager;
    @Autowired Outbox outbox;

    // GUIDE: void order
}

@RestController
class ShopController {
    record Cart(long id, List<String> items) {}

    @PersistenceContext EntityManager entityManager;
    @Autowired Orders orders;
    @Autowired Outbox outbox;
    @Autowired PyramidController handler;

    @PostMapping("/order")
    public void order(@RequestBody Cart cart) {
        cart.items().forEach(item -> orders.order(cart.id(), item));
    }

    /** JPA locks the row only at the commit, after the call. The pause lets other requests overtake this one. */
    @PostMapping("/order-without-lock")
    @Transactional
    public void orderWithoutLock(@RequestBody Cart cart) throws InterruptedException {
        var item = cart.items().get(0);
        var customer = entityManager.find(Customer.class, cart.id());
        outbox.publish("orders", "customer-" + cart.id(), item);
        customer.setLastItem(item);
        Thread.sleep((long) (20 * Math.random()));
    }

    /** Handles two pushes after a fixture and rolls back, as a test with `@Transactional` does. */
    @PostMapping("/transactional-test")
    @Transactional
    public List<String> transactionalTest(HttpServletRequest request) {
        entityManager.persist(new Invoice("bread"));
        for (var item : List.of("tea", "jam")) {
            var ticket = (String) entityManager.createNativeQuery("SELECT pyramid_test_ticket()").getSingleResult();
            handler.handle(ticket, new PyramidController.Push(List.of(new PyramidController.PushedRecord(0, item))), request);
        }
        TransactionAspectSupport.currentTransactionStatus().setRollbackOnly();
        return entityManager.createQuery("SELECT item FROM Invoice ORDER BY id", String.class).getResultList();
    }
}
